# Uses the keys that Docker Compose 1 also knows, in their short and their long forms.
x-common: &common
  image: "${REGISTRY-registry.example}/app:${TAG:-1}"
  restart: unless-stopped
services:
  web:
    <<: *common
    container_name: front
    hostname: www
    user: "33:33"
    working_dir: /srv
    entrypoint: /bin/sh -c
    command: "'exec app --colour #fff \"$$1\"' sh \"two words\""
    env_file: web.env
    environment:
      - MODE=${MODE}
      - FROM_FILE_AND_HERE=here
      - PASSED
      - NOT_SET
      - EMPTY=
    ports:
      - "8080:80"
      - 127.0.0.1:9000-9001:9100-9101/udp
      - 443
      - { target: 22, published: 2222, protocol: tcp }
    expose: [3000, "4000-4001/udp"]
    volumes:
      - ./web.env:/etc/app.env:ro
      - ./static:/srv/static
      - /var/cache/app
    secrets:
      - password
      - { source: token, target: other }
    labels: [team=shop, public]
    networks:
      front:
      back: { aliases: [shop] }
    depends_on:
      db: { condition: service_healthy }
      migrate: { condition: service_completed_successfully }
    mem_limit: 512m
  migrate:
    <<: *common
    restart: "no"
    command: [migrate, --to, "7"]
    depends_on: [db]
    networks: [back]
    healthcheck: { disable: true }
    links: ["db:database"]
    extends: { file: base/common.yaml, service: hardened }
  db:
    image: postgres:17
    restart: always
    environment: { PORT: 5432, PASSED: , PRICE: "$$5" }
    labels: { backup: daily }
    deploy: { resources: { limits: { memory: 1G } } }
    volumes:
      - { type: volume, source: rows, target: /var/lib/postgresql/data }
    networks: [back]
    healthcheck: { test: pg_isready -q, interval: 1m30s, timeout: 5s, retries: 5, start_period: 20s }
volumes:
  rows:
networks:
  front:
  back: { driver: bridge }
secrets:
  password: { file: ./web.env }
  token: { file: ./web.env }
