services:
  db:
    image: mariadb:11
    command: mariadbd --character-set-server=utf8mb4
    restart: unless-stopped
    volumes:
      - db_data:/var/lib/mysql
    secrets:
      - db-password
    environment:
      - MARIADB_DATABASE=wordpress
      - MARIADB_USER=wordpress
      - MARIADB_PASSWORD_FILE=/run/secrets/db-password
    healthcheck:
      test: ["CMD", "mariadb-admin", "ping", "--host", "127.0.0.1", "--silent"]
      interval: 3s
      start_period: 5m
    expose:
      - 3306
    networks:
      - backend
  app:
    image: wordpress:${TAG:-1}
    restart: unless-stopped
    depends_on:
      db:
        condition: service_healthy
    volumes:
      - wordpress:/var/www/html
    secrets:
      - db-password
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: wordpress
      WORDPRESS_DB_USER: wordpress
      WORDPRESS_DB_PASSWORD_FILE: /run/secrets/db-password
      WORDPRESS_CONFIG_EXTRA: |
        define('WP_HTTP_BLOCK_EXTERNAL', true);
        define('DISABLE_WP_CRON', true);
    security_opt:
      - no-new-privileges:true
    networks:
      - frontend
      - backend
  web:
    image: nginx:1
    restart: unless-stopped
    depends_on:
      - app
    ports:
      - "8080:80"
    volumes:
      - wordpress:/var/www/html:ro
      - ./nginx/default.conf:/etc/nginx/conf.d/default.conf
    logging:
      options:
        max-size: 1m
    networks:
      - frontend
volumes:
  db_data:
  wordpress:
secrets:
  db-password:
    file: password.txt
networks:
  frontend:
  backend:
    internal: true
