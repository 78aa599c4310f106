services:
  web:
    image: python
    command: gunicorn --bind 0.0.0.0:80 --timeout 120 --chdir /app shop:app
    volumes: ["./shop.py:/app/shop.py:ro"]
    depends_on:
      db: { condition: service_healthy }
      cache: { condition: service_started }
    x-pollux: { ip: 10.79.0.50/24 }
  db:
    image: postgres
    user: postgres
    command: /usr/lib/postgresql/17/bin/postgres -D /etc/postgresql/17/main -h 0.0.0.0
    volumes: ["rows:/var/lib/postgresql", "./pg_hba.conf:/etc/postgresql/17/main/pg_hba.conf:ro"]
    healthcheck: { test: /usr/lib/postgresql/17/bin/pg_isready -h db, interval: 2s, start_period: 2m }
  cache:
    image: redis
    command: redis-server --protected-mode no
volumes:
  rows:
    x-pollux: { volume-size: 256M }
