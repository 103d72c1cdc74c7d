// A client of `bench failover --http`: HttpClient. client.rs describes the arguments and the output.

import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.concurrent.Executors;
import java.util.function.IntFunction;

public class Client {
    static final HttpClient CLIENT = HttpClient.newHttpClient();

    public static void main(String[] arguments) throws InterruptedException {
        String url = arguments[0], mark = arguments[1];
        int interval = Integer.parseInt(arguments[2]);
        var read = HttpRequest.newBuilder(URI.create(url + "/kv/bench"));
        Executors.newSingleThreadExecutor().submit(() -> repeat("read", interval, number -> read));
        repeat("write", interval, number -> {
            String body = "{\"key\": \"bench\", \"value\": \"" + mark + number + ";\"}";
            return HttpRequest.newBuilder(URI.create(url + "/kv")).POST(HttpRequest.BodyPublishers.ofString(body));
        });
    }

    static Void repeat(String kind, int interval, IntFunction<HttpRequest.Builder> requests) throws InterruptedException {
        for (int number = 0; ; number++) {
            long start = System.nanoTime();
            String outcome = send(requests.apply(number).build()).replaceAll("\\s+", " ");
            long duration = (System.nanoTime() - start) / 1_000_000;
            System.out.println(kind + " " + number + " " + duration + " " + outcome);
            Thread.sleep(Math.max(0, (long) (interval * (0.5 + Math.random())) - duration));
        }
    }

    static String send(HttpRequest request) throws InterruptedException {
        try {
            var answer = CLIENT.send(request, HttpResponse.BodyHandlers.ofString());
            if (answer.statusCode() == 200) {
                return "ok " + answer.headers().firstValue("X-Raft-Node").orElseThrow();
            }
            return "failed " + answer.statusCode() + " " + answer.body();
        } catch (IOException error) {
            return "failed " + error;
        }
    }
}
