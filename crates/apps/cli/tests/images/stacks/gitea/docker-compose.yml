version: "3"
services:
  app:
    image: gitea:${TAG:-1}
    container_name: gitea
    hostname: gitea
    restart: unless-stopped
    environment:
      - USER_UID=1000
      - GITEA__database__DB_TYPE=postgres
      - GITEA__database__HOST=db:5432
      - GITEA__database__NAME=gitea
      - GITEA__database__USER=gitea
      - GITEA__database__PASSWD=gitea
    volumes:
      - ${STORAGE:-.}/data:/data
      - /etc/localtime:/etc/localtime:ro
    ports:
      - 8080:3000
    depends_on:
      db:
        condition: service_healthy
  db:
    image: postgres:17
    container_name: gitea-db
    restart: unless-stopped
    shm_size: 128mb
    environment:
      - POSTGRES_USER=gitea
      - POSTGRES_PASSWORD=gitea
      - POSTGRES_DB=gitea
    volumes:
      - ${STORAGE:-.}/postgres:/var/lib/postgresql/data
    healthcheck:
      test: ["CMD-SHELL", "pg_isready -h 127.0.0.1 -U $${POSTGRES_USER}"]
      interval: 5s
      start_period: 5m
    expose:
      - 5432
