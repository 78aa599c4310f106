#!/bin/bash
# Writes the configuration at the first start, and runs the command as the user git.
set -eu
if [ "$(id -u)" = 0 ]; then
    id git > /dev/null 2>&1 || useradd --uid "${USER_UID:-1000}" --home-dir /data/git git
    mkdir -p /data/git /data/gitea/conf
    find /data ! -user git -exec chown git: {} +
    exec gosu git "$0" "$@"
fi
if [ ! -e /data/gitea/conf/app.ini ]; then
    cat > /data/gitea/conf/app.ini <<END
WORK_PATH = /data/gitea
[database]
DB_TYPE = $GITEA__database__DB_TYPE
HOST = $GITEA__database__HOST
NAME = $GITEA__database__NAME
USER = $GITEA__database__USER
PASSWD = $GITEA__database__PASSWD
[security]
INSTALL_LOCK = true
END
fi
exec "$@"
