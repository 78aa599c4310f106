sed -i -e 's/^server:/&\n    listen: 127.0.0.1@53/' -e 's/^zone:/&\n  - domain: example.test/' /etc/knot/knot.conf
echo '@ 60 SOA ns admin 1 60 60 60 60' > /var/lib/knot/example.test.zone
install -d -o knot -g knot /run/knot
knotd -d
until knotc zone-status example.test; do sleep 1; done
step() {
    printf '%s\n' 'zone-begin example.test' "zone-set example.test n$N 60 TXT $N" 'zone-commit example.test' | knotc > /dev/null
    kdig +short @127.0.0.1 example.test SOA | cut -d ' ' -f 3
}
