services:
  teeworlds:
    image: example/game
    # The administrator's console is on port 8304. Change its password before you publish it on a real network.
    command: [/usr/games/teeworlds-server, "sv_register 0", "ec_port 8304", "ec_bindaddr 0.0.0.0", "ec_password example"]
    ports: ["8303:8303/udp", "8304:8304"]
    restart: always
    mem_limit: 128m
