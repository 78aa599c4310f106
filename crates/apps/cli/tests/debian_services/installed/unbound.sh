echo 'server: local-data: "test.example. A 192.0.2.1"' > /etc/unbound/unbound.conf.d/test.conf
/usr/libexec/unbound-helper root_trust_anchor_update
unbound
step() {
    local server=127.0.0.1 transport=+notcp
    ((N % 2)) && server=::1
    ((N % 3)) || transport=+tcp
    [ "$(dig +short $transport @$server test.example)" = 192.0.2.1 ] &&
        unbound-control stats_noreset | sed -n 's/^total.num.queries=//p'
}
