// An HTTP server on port 8000 with four threads, which responds to every request with a small JSON document.
import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.util.StringJoiner;
import java.util.concurrent.Executors;

public class Json {
    public static void main(String[] args) throws Exception {
        System.setProperty("sun.net.httpserver.nodelay", "true");
        var server = HttpServer.create(new InetSocketAddress("0.0.0.0", 8000), 128);
        server.setExecutor(Executors.newFixedThreadPool(4));
        server.createContext("/", exchange -> {
            var json = new StringJoiner(",", "{\"squares\":[", "]}");
            for (int n = 0; n < 50; n++)
                json.add(Integer.toString(n * n));
            byte[] body = json.toString().getBytes();
            exchange.getResponseHeaders().set("Content-Type", "application/json");
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        server.start();
    }
}
