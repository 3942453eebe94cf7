import java.io.FileInputStream;
import java.util.TreeMap;
import java.util.stream.IntStream;

/** Prints a digest of each step of a parallel computation that keeps the compiler and the collector busy. */
public class Digests {
    public static void main(String[] arguments) throws Exception {
        var table = new TreeMap<Integer, String>();
        for (int step = 0; step < 200; step++) {
            if (step == 180) new FileInputStream("gate").read();
            int seed = table.hashCode();
            var words = IntStream.range(0, 20000).parallel().mapToObj(i -> Integer.toString(seed * i + i, 36));
            words.forEachOrdered(word -> table.put(word.hashCode() % 9973, word));
            System.out.println(step + " " + seed);
        }
    }
}
