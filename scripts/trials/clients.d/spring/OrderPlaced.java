package shop;

import tools.jackson.databind.ObjectMapper;

/** The application's event. */
public record OrderPlaced(int number, String note) {
    static final ObjectMapper JSON = new ObjectMapper();

    /** Prints a consumer's line; see ../programs.py. A null order is a tombstone. */
    static void print(String id, String key, OrderPlaced order) {
        System.out.print("event\t" + id + "\t" + key + "\t" + JSON.valueToTree(order) + "\n");
    }
}
