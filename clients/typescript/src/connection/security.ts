import { createHash } from 'node:crypto';
import { createReadStream } from 'node:fs';
import { buffer } from 'node:stream/consumers';
import tls from 'node:tls';
import { type ChannelCredentials, credentials } from '@grpc/grpc-js';
import { Failure } from '../errors.js';
import { within } from '../signals.js';
import { partsOf } from './names.js';

/** How connections are encrypted, and who sends the requests. */
export interface SecurityOptions {
  /** The token of a user. If it names the CA of the nodes, connections are encrypted. */
  token?: string;
  /** A file with a token. It is read for each new connection and after a refusal, so the token can be replaced. */
  tokenFile?: string;
  /** Returns the token, whenever a file would be read. If it fails, calls retry until their timeout. */
  tokenCallback?: () => string | Promise<string>;
  /** Encrypts connections, and trusts the CA certificates in this PEM file instead of the CA that the token names. */
  caFile?: string;
  /** As `caFile`, with the certificates themselves. */
  caPem?: string;
  /** The name that the certificates of nodes must have. The default is `node.meridian`. */
  tlsName?: string;
}

export interface Token {
  text: string;
  /** Names the CA of the nodes. */
  pin: string | undefined;
}

export interface Security {
  credentials: ChannelCredentials;
  token: string | undefined;
  /** The name for the certificate; undefined on a plain connection. */
  name?: string;
}

/** A token is mrd1.ID.SECRET.PIN. PIN is the SHA-256 of the public key of the CA, and may be missing. */
const TOKEN = /^mrd1\.[a-zA-Z\d]+\.[a-zA-Z\d]+(?:\.([a-fA-F\d]{64})(?:\.[!-~]*)?)?$/;
const LOOPBACK = /^(localhost|127\.\d+\.\d+\.\d+|\[::1\]):\d+$/i;
/** The limit for a file with a token or with certificates. A wrong path must not fill the memory. */
const FILE_BYTES_MAX = 16 << 20;
const invalid = (field: string, message: string): Failure => new Failure('INVALID_FIELD', message, { field });

/** Reads a file of UTF-8. Invalid bytes become U+FFFD, which no token or certificate has. */
export async function readText(field: string, path: string): Promise<string | Failure> {
  try {
    // The byte at `end` is read, too.
    const bytes = await buffer(createReadStream(path, { end: FILE_BYTES_MAX }));
    if (bytes.length > FILE_BYTES_MAX) return invalid(field, `${path} is larger than ${FILE_BYTES_MAX >> 20} MiB`);
    return new TextDecoder().decode(bytes);
  } catch (error) {
    return invalid(field, (error as Error).message);
  }
}

export function parseToken(given: string): Token | Failure {
  const [text, pin] = TOKEN.exec(given.trim()) ?? [];
  if (text) return { text, pin };
  return invalid('token', 'this is no token: it must have the form mrd1.ID.SECRET.PIN; save a file as UTF-8');
}

/** Prepares a new connection to `target`, which is one IP address of `address`. */
export async function secure(
  address: string,
  target: string,
  given: Token | undefined,
  { caFile, caPem, tlsName: name = 'node.meridian' }: SecurityOptions,
  ms: number,
  signal: AbortSignal,
): Promise<Security | Failure> {
  const token = given?.text;
  let ca = caFile === undefined ? caPem : await readText('ca_file', caFile);
  if (given?.pin) ca ??= await findCa(target, given.pin, ms, signal);
  if (ca instanceof Failure) return ca;
  if (ca === undefined) {
    if (!token || LOOPBACK.test(address)) return { credentials: credentials.createInsecure(), token };
    return invalid('token', `the token is not sent to ${address} on a plain connection: name the CA file`);
  }
  if (!ca.includes('-----BEGIN CERTIFICATE-----')) {
    const message = `${caFile ?? 'caPem'} has no certificate in PEM format; save it as UTF-8`;
    return invalid(caFile ? 'ca_file' : 'ca_pem', message);
  }
  return { credentials: credentials.createSsl(Buffer.from(ca)), token, name };
}

/**
 * Returns the certificate with the pinned key from a handshake of its own, after which nothing is sent. The real
 * connection then checks the node as if this CA had come from a file.
 */
async function findCa(address: string, pin: string, ms: number, signal: AbortSignal): Promise<string | Failure> {
  const socket = tls.connect({ ...partsOf(address), rejectUnauthorized: false, ALPNProtocols: ['h2'] });
  const handshake = new Promise<string>((resolve) => {
    socket.on('secureConnect', () => resolve('')).on('error', (error: Error) => resolve(error.message));
  });
  try {
    const trouble = (await within(handshake, ms, signal)) ?? 'no answer';
    if (trouble) return new Failure('UNREACHABLE', `${address}: ${trouble}`);
    // This visits the certificates as they were sent. `getPeerCertificate` misses a root that stands before an intermediate.
    for (let one = socket.getPeerX509Certificate()?.issuerCertificate; one; one = one.issuerCertificate) {
      const key = one.publicKey.export({ type: 'spki', format: 'der' });
      if (createHash('sha256').update(key).digest('hex') === pin.toLowerCase()) return one.toString();
    }
    return new Failure('UNREACHABLE', `${address}: the certificate was not issued by the CA that the token names`);
  } finally {
    socket.destroy();
  }
}
