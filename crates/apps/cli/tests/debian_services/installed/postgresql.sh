printf '%s\n' "listen_addresses = '$ADDRESS'" "port = $PORT" > $(echo /etc/postgresql/*/main/conf.d)/test.conf
echo "host all $(id -nu 65534) all trust" >> /etc/postgresql/*/main/pg_hba.conf
service postgresql start
until pg_isready; do sleep 1; done
gosu postgres createuser --superuser $(id -nu 65534) || true
exec tini -- sleep infinity
