#!/bin/bash
# Creates the database at the first start, with a temporary server, and then runs the command as postgres.
set -eu
PATH=$PATH:$(echo /usr/lib/postgresql/*/bin)
export PGDATA=/var/lib/postgresql/data
if [ "$(id -u)" = 0 ]; then
    mkdir -p $PGDATA /run/postgresql
    chmod 700 $PGDATA
    find $PGDATA /run/postgresql ! -user postgres -exec chown postgres {} +
    exec setpriv --reuid postgres --regid postgres --init-groups "$0" "$@"
fi
if [ ! -s $PGDATA/PG_VERSION ]; then
    initdb --username="$POSTGRES_USER" --encoding=UTF8 --pwfile=<(echo "${POSTGRES_PASSWORD:-$(cat "$POSTGRES_PASSWORD_FILE")}")
    echo 'host all all all scram-sha-256' >> $PGDATA/pg_hba.conf
    pg_ctl -o "-c listen_addresses=''" -w start
    psql -U "$POSTGRES_USER" -d postgres -c "create database $POSTGRES_DB"
    for script in /docker-entrypoint-initdb.d/*.sql; do
        [ ! -f "$script" ] || psql -v ON_ERROR_STOP=1 -U "$POSTGRES_USER" -d "$POSTGRES_DB" -f "$script"
    done
    pg_ctl -m fast -w stop
fi
exec "$@" -c listen_addresses='*'
