import { BinaryWriter } from '@bufbuild/protobuf/wire';

/** The buffer of a larger message is not kept. */
const REUSED_BYTES_MAX = 256 << 10;

/** A new writer allocates a buffer outside the heap, which costs more than encoding a small request. */
let spare: BinaryWriter | undefined;

export function takeWriter(): BinaryWriter {
  const writer = spare ?? new BinaryWriter();
  spare = undefined;
  return writer;
}

/** Returns the bytes, and keeps the writer for the next message. */
export function finish(writer: BinaryWriter): Uint8Array {
  const bytes = writer.finish();
  if (bytes.length <= REUSED_BYTES_MAX) spare = writer;
  return bytes;
}
