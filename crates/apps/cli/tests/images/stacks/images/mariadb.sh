#!/bin/bash
# Creates the database at the first start, with a temporary server, and then runs the command as mysql.
set -eu
if [ "$(id -u)" = 0 ]; then
    mkdir -p /run/mysqld
    find /var/lib/mysql /run/mysqld ! -user mysql -exec chown mysql: {} +
    exec gosu mysql "$0" "$@"
fi
if [ ! -d /var/lib/mysql/mysql ]; then
    password=${MARIADB_PASSWORD:-$(cat "$MARIADB_PASSWORD_FILE")}
    mariadb-install-db --datadir=/var/lib/mysql --skip-test-db --auth-root-socket-user=mysql > /dev/null
    "$@" --skip-networking &
    until mariadb-admin ping > /dev/null 2>&1; do sleep 0.2; done
    mariadb -e "create database $MARIADB_DATABASE; grant all on $MARIADB_DATABASE.* to $MARIADB_USER identified by '$password'"
    kill $!
    wait $!
fi
exec "$@" --bind-address=0.0.0.0 --skip-name-resolve
