"""The web application. It opens its connections once, and fails for ever if one breaks."""
import psycopg2
import redis

database = psycopg2.connect(host="db", user="postgres")
database.autocommit = True
cursor = database.cursor()
cursor.execute("create table if not exists orders (n int primary key)")
cache = redis.Connection(host="cache")


def app(request, start_response):
    """POST /N adds a row, and returns the number of POST requests. GET returns the number of rows and the highest."""
    if request["REQUEST_METHOD"] == "POST":
        cursor.execute("insert into orders values (%s)", [request["PATH_INFO"][1:]])
        cache.send_command("INCR", "orders")
        result = cache.read_response()
    else:
        cursor.execute("select count(*), max(n) from orders")
        result = "%s %s" % cursor.fetchone()
    start_response("200 OK", [])
    return [f"{result}\n".encode()]
