# What `cargo xtask follow` defines before the commands of a page. The hosts `host1` to `host9` are state directories on
# this machine. The book's addresses 10.1.0.11 to 10.1.0.19 are 127.0.0.1 to 127.0.0.9 here.
set -eu
work=$PWD
host=
exit_commands=

# Runs a command when the page has ended, also after a failure.
at_exit() { exit_commands="$1"$'\n'"$exit_commands"; }
# The next page uses the same ports.
trap 'set +e; eval "$exit_commands"; power_off "host[1-9]"' EXIT

# Makes the next commands run on a host. Any other name, such as `client`, is a machine outside the cluster.
use_host() {
    case $1 in
        host[1-9]) host=$1 ;;
        *) host= ;;
    esac
    export POLLUX_HOST_DIR=$work/${host:-state}
}

# on HOST ARGUMENT...: runs `pollux` on a host, which gets its name and its addresses when it enters a cluster.
on() {
    local number=${1#host} flags=()
    case "${2-} ${3-}" in
        "cluster init") flags=(--name "$1") ;&
        "cluster join") flags+=(--address "127.0.0.$number:787$number" --publish-address "127.0.0.$number") ;;
    esac
    command pollux --host-dir "$work/$1" "${@:2}" "${flags[@]}"
}

pollux() { if [ -n "$host" ]; then on "$host" "$@"; else command pollux "$@"; fi; }

# Runs a command with this host's state directory in place of the package's. The argument `TOKEN` stands for the output
# of the last `sudo pollux cluster token`, which a reader copies to the other host.
sudo() {
    local argument arguments=()
    for argument in "$@"; do
        [ "$argument" != TOKEN ] || argument=$(head -n 1 "$work/last-token")
        arguments+=("${argument//\/var\/lib\/pollux\/host/$POLLUX_HOST_DIR}")
    done
    if [ "${*:1:3}" = "pollux cluster token" ]; then
        "${arguments[@]}" > "$work/last-token" && cat "$work/last-token"
    else
        "${arguments[@]}"
    fi
}

# expect_status STATUS: checks the exit status of the last command, which has run after `set +e`.
expect_status() {
    local status=$?
    set -e
    [ $status = "$1" ]
}

# wait_for PATTERN COMMAND...: repeats a command until a line of its output matches, for at most five minutes.
wait_for() {
    local deadline=$((SECONDS + 300)) output
    until output=$("${@:2}" 2>&1 || true) && grep -E -- "$1" <<< "$output"; do
        [ $SECONDS -lt $deadline ] || { echo "no line of \`${*:2}\` matches $1: $output" >&2; return 1; }
        sleep 0.2
    done
}

# start_cluster COUNT [FLAG]...: forms a cluster of so many hosts. The flags are those of `cluster init`.
start_cluster() {
    local number
    on host1 cluster init "${@:2}"
    for number in $(seq 2 "$1"); do
        on "host$number" cluster join "$(on host1 cluster token "host$number")"
    done
}

# Starts Redis with the published port 16379, as "Publish a service" does, and sets its key `colour`.
start_redis() {
    rootfs=$(command pollux image build --native --packages redis-server)
    on host1 run -d --name redis --prefer host2 --memory 512M --rootfs "$rootfs" -p 16379:6379 \
        -- redis-server --protected-mode no
    wait_for OK redis-cli -h 127.0.0.1 -p 16379 set colour blue
}

# power_off HOST...: kills all processes of these hosts at one instant, and waits until their last threads have exited.
power_off() {
    local hosts pids
    hosts="$work/($(IFS='|'; echo "$*"))"
    pkill -STOP -f "$hosts" || return
    # A process loses its command line with its first thread, but keeps its sockets and locks until its last one exits.
    pids=$(pgrep -d , -f "$hosts")
    pkill -KILL -f "replica.*$hosts" || true
    pkill -KILL -f "$hosts"
    while ps -L -o state= -p "$pids" | grep -qv Z; do sleep 0.1; done
}

power_on() {
    local name
    for name in "$@"; do on "$name" serve daemon --detach; done
}
