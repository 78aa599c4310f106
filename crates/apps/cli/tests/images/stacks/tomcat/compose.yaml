services:
  app:
    image: tomcat:${TAG:-1}
    restart: always
    init: true
    cap_drop: [ALL]
    cap_add: [DAC_OVERRIDE]
    tmpfs: [/tmp]
    ulimits:
      nofile: { soft: 8192, hard: 8192 }
    stop_grace_period: 20s
    deploy:
      resources:
        limits:
          memory: 1g
    ports:
      - 8080:8080
    volumes:
      - ./webapp:/var/lib/tomcat10/webapps/ROOT:ro
    configs:
      - source: setting
        target: /etc/app/setting.txt
    secrets: [db-password]
    links: ["db:postgres"]
    depends_on:
      db:
        condition: service_healthy
  db:
    image: postgres:17
    restart: always
    secrets: [db-password]
    environment:
      POSTGRES_DB: example
      POSTGRES_USER: example
      POSTGRES_PASSWORD_FILE: /run/secrets/db-password
    volumes:
      - db-data:/var/lib/postgresql/data
      - ./schema.sql:/docker-entrypoint-initdb.d/schema.sql:ro
    healthcheck:
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "example"]
      interval: 5s
      start_period: 5m
volumes:
  db-data:
configs:
  setting:
    file: ./setting.txt
secrets:
  db-password:
    file: ./password.txt
