# Sourced by the tests of the package, in the root of the repository. $POLLUX_DEB names another package, and $POLLUX
# another binary for the commands that run outside the hosts.
deb=$(realpath "${POLLUX_DEB:-$(echo target/package/pollux_*.deb)}")
pollux=$(realpath "${POLLUX:-target/release/pollux}")
work=$(mktemp -d)
# The prefix of the network namespaces.
net=pollux-package-$$
timeout_s=60

# Waits up to $timeout_s until a command succeeds.
retry() {
    local deadline=$((SECONDS + timeout_s))
    while ((SECONDS < deadline)); do "$@" > /dev/null 2>&1 && return; sleep 0.2; done
    "$@"
}

# Creates the network namespace of the clients, with the bridge that connects the hosts.
create_hub() {
    ip netns add "$net-hub"
    ip -n "$net-hub" link set lo up
    # Without an address of its own, a bridge changes its MAC address with its ports.
    ip -n "$net-hub" link add br0 up address 02:00:00:00:00:09 type bridge
    ip -n "$net-hub" address add 10.78.0.9/24 dev br0
}

in_hub() { ip netns exec "$net-hub" "$@"; }

# Unpacks the archive $1 from `pollux image build --native` to the directory $2, as an ordinary Debian system.
unpack_system() {
    mkdir "$2"
    tar --extract --numeric-owner --file "$1" --directory "$2"
    rm -f "$2"/{usr/sbin/policy-rc.d,etc/dpkg/dpkg.cfg.d/pollux}
}
