package io.meridian.client;

import com.google.protobuf.ByteString;

/** Turns objects into values and back, for example as JSON with the library that a program uses anyway. */
public interface Codec<V> {
    /** Returns the bytes to store. */
    ByteString encode(V value) throws Exception;

    /** Returns the object that the bytes stand for. It throws if they are not valid. */
    V decode(ByteString bytes) throws Exception;
}
