services:
  mosquitto:
    image: example/broker
    command: mosquitto -c /etc/mosquitto/example.conf
    ports: ["1883:1883"]
    volumes: ["./mosquitto.conf:/etc/mosquitto/example.conf:ro"]
    healthcheck: { test: mosquitto_pub -t health -n, interval: 5s }
    restart: always
    mem_limit: 128m
  # A client that stays connected.
  subscriber:
    image: example/broker
    command: mosquitto_sub -h mosquitto -i subscriber -q 1 -v -t sensors/#
    mem_limit: 64m
    depends_on:
      mosquitto: { condition: service_healthy }
