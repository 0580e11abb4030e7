package io.meridian.client.internal.transactions;

import io.meridian.client.internal.routing.Bounds;
import io.meridian.client.internal.transactions.Reads.Place;
import io.meridian.v1.DeleteRangeRequest;
import io.meridian.v1.KeyRange;
import io.meridian.v1.KeyedItem;
import java.util.ArrayList;
import java.util.List;

/** The ranges that a transaction deletes when it ends. Its own reads leave them out. */
public final class DeletedRanges {
    private final List<DeleteRangeRequest> all = new ArrayList<>();

    /** Creates an empty list. */
    public DeletedRanges() {}

    /** Adds a deletion, which names its keyspace. */
    public void add(DeleteRangeRequest deletion) {
        all.add(deletion);
    }

    /** Whether the transaction deletes no range. */
    public boolean isEmpty() {
        return all.isEmpty();
    }

    /** Whether a row lies in one of the ranges. */
    public boolean has(Place at) {
        for (DeleteRangeRequest deleted : all) {
            KeyRange range = deleted.getRange();
            boolean isInside = !Bounds.isBefore(at.key(), range) && !Bounds.isBeyond(at.key(), range);
            if (isInside && deleted.getKeyspace().equals(at.keyspace())) {
                return true;
            }
        }
        return false;
    }

    /** The pieces of a range that are not deleted, in ascending order. */
    public List<KeyRange> restOf(String keyspace, KeyRange range) {
        List<KeyRange> pieces = List.of(range);
        for (DeleteRangeRequest deleted : all) {
            if (deleted.getKeyspace().equals(keyspace)) {
                pieces = pieces.stream()
                        .flatMap(piece -> Bounds.without(piece, deleted.getRange()).stream())
                        .toList();
            }
        }
        return pieces;
    }

    /** The writes that delete them. */
    public List<KeyedItem> writes() {
        return all.stream()
                .map(deleted -> KeyedItem.newBuilder()
                        .setKeyspace(deleted.getKeyspace())
                        .setDeleteRange(deleted)
                        .build())
                .toList();
    }
}
