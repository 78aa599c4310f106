services:
  beanstalkd:
    image: example/scheduler
    command: beanstalkd -l 0.0.0.0 -p 11300
    ports: ["11300:11300"]
    restart: always
    mem_limit: 128m
