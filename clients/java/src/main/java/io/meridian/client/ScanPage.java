package io.meridian.client;

import com.google.protobuf.ByteString;
import com.google.protobuf.CodedInputStream;
import io.meridian.client.internal.Errors;
import io.meridian.v1.ScanReply;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;

/**
 * An answer with its packed rows, which are read without a message for each. Keys and values are copies, so that a row which
 * the program keeps does not keep its page.
 */
record ScanPage(ScanReply reply, List<Row<ByteString>> rows) {
    // The tags of PackedRows and of Row.
    private static final int ROWS = 10;
    private static final int KEY = 10;
    private static final int VALUE = 18;
    private static final int VERSION = 24;
    private static final int EXPIRES = 33;
    private static final int LEASE = 41;

    static ScanPage of(ScanReply reply) {
        List<Row<ByteString>> rows = new ArrayList<>();
        for (var row : reply.getRowsList()) {
            rows.add(new Row<>(
                    row.getKey(), row.getValue(), row.getVersion(), Rows.expiryOf(row.getExpires()), row.getLease()));
        }
        CodedInputStream packed = reply.getPackedRows().newCodedInput();
        try {
            for (int tag = packed.readTag(); tag != 0; tag = packed.readTag()) {
                if (tag == ROWS) {
                    rows.add(readRow(packed));
                } else {
                    packed.skipField(tag);
                }
            }
        } catch (IOException damaged) {
            throw Errors.of("INTERNAL", "the answer of the node is damaged: " + damaged.getMessage());
        }
        return new ScanPage(reply, rows);
    }

    private static Row<ByteString> readRow(CodedInputStream packed) throws IOException {
        int outerLimit = packed.pushLimit(packed.readRawVarint32());
        ByteString key = ByteString.EMPTY;
        ByteString value = ByteString.EMPTY;
        long version = 0;
        long expires = 0;
        long lease = 0;
        for (int tag = packed.readTag(); tag != 0; tag = packed.readTag()) {
            switch (tag) {
                case KEY -> key = packed.readBytes();
                case VALUE -> value = packed.readBytes();
                case VERSION -> version = packed.readUInt64();
                case EXPIRES -> expires = packed.readFixed64();
                case LEASE -> lease = packed.readFixed64();
                default -> packed.skipField(tag);
            }
        }
        packed.popLimit(outerLimit);
        return new Row<>(key, value, version, Rows.expiryOf(expires), lease);
    }
}
