package io.meridian.client.internal;

import io.meridian.v1.BatchItemReply;
import io.meridian.v1.Condition;
import io.meridian.v1.DeleteRequest;
import io.meridian.v1.Reply;
import io.meridian.v1.WriteReply;
import io.meridian.v1.WriteSession;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * What partitions remember of one write session. Only a later write acknowledges answers. So a client that is closed sends one
 * that changes nothing: it deletes a row that the session has written, if the row has a version that no row can have.
 */
final class Remembered {
    /** About what a partition counts for one answer, besides previous rows. */
    private static final int ANSWER_BYTES = 128;
    /** An acknowledgement leaves an answer of its own. So a partition gets one only if it remembers more than this. */
    private static final int UNACKNOWLEDGED_BYTES_MAX = 2 * ANSWER_BYTES;
    /** Most partitions that get an acknowledgement for one session. */
    private static final int PARTITIONS_MAX = 1024;
    /** As an unsigned number, this is the highest version. */
    private static final Condition NEVER = Condition.newBuilder().setVersion(-1).build();

    /** The row of the latest write to a partition, and the bytes that the partition may remember. */
    private record Answers(Leaders.Place place, long highestSequence, long bytes) {}

    private final Map<Long, Answers> byPartition = new HashMap<>();

    /** Notes that a partition remembers this reply. */
    void note(WriteSession number, Leaders.Place place, Reply reply) {
        List<WriteReply> writes = writesOf(reply);
        if (place == null || writes.isEmpty()) {
            return;
        }
        long partition = writes.get(0).getInfo().getPartition();
        Answers known = byPartition.get(partition);
        if (known == null && byPartition.size() == PARTITIONS_MAX) {
            return;
        }
        long highest = known == null ? 0 : known.highestSequence;
        long bytes = known == null || number.getAcknowledgedBelow() > highest ? 0 : known.bytes;
        for (WriteReply write : writes) {
            bytes += ANSWER_BYTES + write.getPrevious().getValue().size();
        }
        byPartition.put(partition, new Answers(place, Math.max(highest, number.getSequence()), bytes));
    }

    /** Returns a write without a number for each partition that remembers much. */
    List<DeleteRequest.Builder> takeAcknowledgements() {
        List<DeleteRequest.Builder> deletions = byPartition.values().stream()
                .filter(answers -> answers.bytes > UNACKNOWLEDGED_BYTES_MAX)
                .map(answers -> DeleteRequest.newBuilder()
                        .setKeyspace(answers.place.keyspace())
                        .setKey(answers.place.key())
                        .setCondition(NEVER))
                .toList();
        byPartition.clear();
        return deletions;
    }

    private static List<WriteReply> writesOf(Reply reply) {
        if (reply.hasWrite()) {
            return List.of(reply.getWrite());
        } else if (reply.getBatch().hasTransaction()) {
            return reply.getBatch().getTransaction().getWritesList();
        }
        return reply.getBatch().getItemsList().stream()
                .map(BatchItemReply::getWrite)
                .toList();
    }
}
