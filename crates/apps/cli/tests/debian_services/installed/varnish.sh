service lighttpd start
service squid start
varnishd -j unix,user=vcache -a :6081 -b 127.0.0.1:80 -s malloc,256m
until curl -so /dev/null -x localhost:3128 127.0.0.1:6081; do sleep 1; done
step() {
    echo $N > /var/www/html/$N.txt
    curl -sSf -x localhost:3128 127.0.0.1:6081/$N.txt
}
