// Code of the usual kinds for a virtual machine that compiles while it runs, and collects garbage: objects, calls that
// are decided at run time, maps, strings, sorting, streams.

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;

final class Work {
    interface Shape {
        double area();
    }

    record Circle(double radius) implements Shape {
        public double area() {
            return Math.PI * radius * radius;
        }
    }

    record Box(double width, double height) implements Shape {
        public double area() {
            return width * height;
        }
    }

    static final class Tree {
        Tree left;
        Tree right;

        Tree(int depth) {
            if (depth > 0) {
                left = new Tree(depth - 1);
                right = new Tree(depth - 1);
            }
        }

        int count() {
            return left == null ? 1 : 1 + left.count() + right.count();
        }
    }

    static long shapes(int rounds) {
        List<Shape> shapes = new ArrayList<>();
        for (int i = 0; i < 1000; i++) {
            shapes.add(i % 3 == 0 ? new Circle(i) : new Box(i, i % 7));
        }
        double sum = 0;
        for (int round = 0; round < rounds; round++) {
            for (Shape shape : shapes) {
                sum += shape.area();
            }
        }
        return Math.round(sum);
    }

    static String words(int count) {
        Map<String, Integer> words = new HashMap<>();
        for (int i = 0; i < count; i++) {
            words.merge("w" + i * 7919L % 5003, 1, Integer::sum);
        }
        List<String> order = new ArrayList<>(words.keySet());
        order.sort((a, b) -> words.get(a).equals(words.get(b)) ? a.compareTo(b) : words.get(a) - words.get(b));
        return order.get(0) + " " + order.get(order.size() - 1);
    }

    public static void main(String[] arguments) {
        int trees = 0;
        for (int i = 0; i < 40; i++) {
            trees += new Tree(14).count();
        }
        long squares = IntStream.range(0, 2_000_000).filter(x -> x % 3 != 1).mapToLong(x -> (long) x * x % 1009).sum();
        System.out.println(trees + " " + shapes(3000) + " " + words(300_000) + " " + squares);
    }
}
