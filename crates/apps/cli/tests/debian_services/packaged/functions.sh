# Runs a command as the user $1, with that user's groups and home directory.
as() {
    HOME=$(getent passwd "$1" | cut -d : -f 6) USER=$1 setpriv --reuid "$1" --regid "$(id -g "$1")" --init-groups "${@:2}"
}

# Runs the start commands of the service unit $1, with the unit's user, environment and working directory.
unit() {
    local text file line user
    text=$(sed -e '/^#/d' -e ':a' -e '/\\$/{N;s/\\\n/ /;ba}' "/usr/lib/systemd/system/$1.service")
    key() { sed -n "s/^$1=//p" <<< "$text" | grep . || echo "$2"; }
    set -a
    eval "export $(key Environment UNIT=$1 | tr '\n' ' ')"
    for file in $(key EnvironmentFile); do
        [[ $file = -* && ! -e ${file#-} ]] || . "${file#-}"
    done
    cd "$(key WorkingDirectory /)"
    umask "$(key UMask 022)"
    { key ExecStartPre true; key ExecStart false; } | while read -r line; do
        user=$(key User root)
        [[ $line != [+!]* ]] || user=root
        as "$user" bash -c "${line#[-+!]}" < /dev/null || [[ $line = -* ]] || exit
    done
}

# Prints the response to a GET request for the port $1 and the path $2.
get() {
    exec 3<> "/dev/tcp/127.0.0.1/$1" && printf 'GET %s HTTP/1.0\r\nHost: localhost\r\n\r\n' "$2" >&3 && cat <&3
}

# Runs the command $1, repeats the request $2 until it succeeds, and checks that the user $3 has a process.
check() {
    { (eval "$1") || touch /tmp/failed; } &
    until (eval "$2"); do
        [ ! -e /tmp/failed ] && ((SECONDS < 300)) || exit 1
        sleep 0.5
    done
    grep -Eqs "^Uid:\s+[0-9]+\s+$(id -u "$3")\s" /proc/[0-9]*/status
}
