rabbitmq-server &
until amqp-declare-queue --durable -q n 2> /dev/null; do sleep 1; done
amqp-publish --persistent -r n -b 0
step() {
    local count=$(($(amqp-get -q n) + 1))
    amqp-publish --persistent -r n -b $count && echo $count
}
