#!/bin/sh
set -eu
export CATALINA_HOME=/usr/share/tomcat10 CATALINA_BASE=/var/lib/tomcat10 CATALINA_TMPDIR=/tmp
PATH=$PATH:$CATALINA_HOME/bin
ln -sf /usr/share/java/postgresql.jar $CATALINA_BASE/lib/
exec "$@"
