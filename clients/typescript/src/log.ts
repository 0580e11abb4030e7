import { channel } from 'node:diagnostics_channel';

/** A message of the `diagnostics_channel` named `meridian-kv`. It has no keys, values or tokens. */
export interface LogRecord {
  /** `warn`: a silent node, a lost lease or lock, a failing mirror. `debug`: connections and retries. */
  level: 'debug' | 'warn';
  message: string;
}

const records = channel('meridian-kv');

export function log(level: LogRecord['level'], message: string): void {
  if (records.hasSubscribers) records.publish({ level, message } satisfies LogRecord);
}
