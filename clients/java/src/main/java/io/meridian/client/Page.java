package io.meridian.client;

import java.util.List;

/**
 * A part of a scan.
 *
 * @param next the cursor of the next page; empty after the last page
 */
public record Page<K>(List<Row<K>> rows, String next) {}
