services:
  coturn:
    image: example/calls
    # Change the password before you publish the port on a real network.
    command: >-
      turnserver -n --log-file stdout --no-tls --no-dtls --no-cli --relay-threads 0
      --lt-cred-mech --realm example --user alice:example
    ports: ["3478:3478/udp", "3478:3478"]
    healthcheck: { test: turnutils_stunclient 127.0.0.1, interval: 5s }
    restart: always
    mem_limit: 256m
  # A call between coturn's test clients, over TCP, with a packet every 20 ms for 40 seconds.
  caller:
    image: example/calls
    command: stdbuf -oL turnutils_uclient -t -y -c -n 2000 -u alice -w example coturn
    mem_limit: 128m
    depends_on:
      coturn: { condition: service_healthy }
