# A record is a row in PostgreSQL.
ready() { request / > /dev/null; }
install() { :; }
write() { request / -d "add=$1" | grep -qx "$1"; }
records() { request /; }
setting() { request '/?setting'; }
