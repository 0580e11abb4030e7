package io.meridian.client;

import io.meridian.v1.CreateKeyspaceRequest;
import io.meridian.v1.KeyKind;
import io.meridian.v1.Layout;
import java.util.List;

/** The settings for {@link Meridian#createKeyspace(String, KeyspaceSettings)}. Immutable. */
public final class KeyspaceSettings {
    final CreateKeyspaceRequest request;

    private KeyspaceSettings(CreateKeyspaceRequest.Builder request) {
        this.request = request.build();
    }

    /** Any bytes as keys, in one ordered partition, with the cluster's default number of replicas. */
    public static KeyspaceSettings defaults() {
        return new KeyspaceSettings(CreateKeyspaceRequest.newBuilder());
    }

    /** The number of replicas of each partition. */
    public KeyspaceSettings replicas(int count) {
        return new KeyspaceSettings(request.toBuilder().setReplicas(positive(count)));
    }

    /** Spreads rows over the partitions by a hash of their keys. */
    public KeyspaceSettings hashed() {
        return new KeyspaceSettings(request.toBuilder().setLayout(Layout.LAYOUT_HASHED));
    }

    /** Takes integers as keys, for {@link Meridian#integerKeyspace}. */
    public KeyspaceSettings integerKeys() {
        return new KeyspaceSettings(request.toBuilder().setKeys(KeyKind.KEY_KIND_INTEGER));
    }

    /** Takes the integers below this unsigned number as keys. */
    public KeyspaceSettings integerKeysBelow(long max) {
        return new KeyspaceSettings(integerKeys().request.toBuilder().setMax(max));
    }

    /** The number of partitions to begin with, for a hashed keyspace or one of integers. */
    public KeyspaceSettings partitions(int count) {
        return new KeyspaceSettings(request.toBuilder().setPartitions(positive(count)));
    }

    /** The keys at which partitions begin, in ascending order, for an ordered keyspace of text or bytes. */
    public KeyspaceSettings splitAt(List<?> keys) {
        var encoded = keys.stream().map(Range::encode).toList();
        return new KeyspaceSettings(request.toBuilder().clearSplitAt().addAllSplitAt(encoded));
    }

    private static int positive(int count) {
        if (count < 1) {
            throw new IllegalArgumentException("the number must be positive: " + count);
        }
        return count;
    }
}
