#!/bin/bash
# Copies WordPress into the volume at the first start, and configures it from the environment.
set -euo pipefail
if [ ! -e wp-config.php ]; then
    tar -C /usr/share/wordpress --create --dereference --ignore-failed-read --exclude wp-config.php \
        --owner www-data --group www-data . | tar --extract
    chown www-data: .
    cat > wp-config.php <<'END'
<?php
foreach (['HOST', 'NAME', 'USER'] as $name) define("DB_$name", getenv("WORDPRESS_DB_$name"));
define('DB_PASSWORD', trim(file_get_contents(getenv('WORDPRESS_DB_PASSWORD_FILE'))));
eval(getenv('WORDPRESS_CONFIG_EXTRA'));
$table_prefix = 'wp_';
require_once __DIR__ . '/wp-settings.php';
END
fi
mkdir -p /run/php
printf '%s\n' '[global]' 'error_log = /proc/self/fd/2' '[www]' 'listen = 9000' 'clear_env = no' 'catch_workers_output = yes' \
    > "$(echo /etc/php/*/fpm/pool.d)/zz-container.conf"
ln -sf /usr/sbin/php-fpm?* /usr/local/sbin/php-fpm
exec "$@"
