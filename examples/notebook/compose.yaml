services:
  jupyter:
    image: example/notebook
    # Change the token before you publish the port on a real network.
    command: jupyter-lab --ip 0.0.0.0 --no-browser --allow-root --IdentityProvider.token example
    working_dir: /notebooks
    ports: ["8888:8888"]
    volumes: ["notebooks:/notebooks"]
    restart: always
    mem_limit: 1g
volumes:
  notebooks:
