printf '%s\n' [mariadbd] bind-address=$ADDRESS port=$PORT skip-name-resolve > /etc/mysql/mariadb.conf.d/99-test.cnf
service mariadb start
mariadb -e "create database if not exists test; create table if not exists test.n as select 0 as n;
    grant all on test.* to $(id -nu 65534) identified by ''"
exec tini -- sleep infinity
