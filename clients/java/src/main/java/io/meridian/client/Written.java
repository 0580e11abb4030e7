package io.meridian.client;

import java.util.Optional;

/**
 * What became of a write.
 *
 * @param applied false if a condition did not hold. That is no error
 * @param version the new version of the row. If the write was not applied, that of the existing row, or 0
 * @param existed whether there was a row before
 * @param previous that row, with {@link Write#returnPrevious}
 * @param number the result of an increment
 */
public record Written<K>(boolean applied, long version, boolean existed, Optional<Row<K>> previous, long number) {}
