import type { Socket } from 'node:net';
import type { ChannelCredentials, ChannelInterface } from '@grpc/grpc-js';

/** The private part of a channel that gets the address of each connection. */
interface ChannelWithPool {
  internalChannel?: {
    subchannelPool?: { getOrCreateSubchannel?: (target: unknown, address: object, ...more: unknown[]) => unknown };
  };
}

/**
 * Counts the bytes that arrive on the connection of one channel, and ends that connection.
 *
 * gRPC reports only whole messages. But it passes each new socket to the connector of the channel's credentials, also
 * without TLS, and a socket counts its bytes. If a release of gRPC does that in another way, only messages are counted.
 */
export class Wire {
  #tcp: Socket | undefined;
  /** The socket that carries HTTP/2: the same one, or TLS on top of it. */
  #top: Socket | undefined;
  readonly #dial = new AbortController();
  #messageBytes = 0;
  #isClosed = false;

  /** The credentials must not be used for another channel. */
  constructor(credentials: ChannelCredentials) {
    if (typeof credentials._createSecureConnector !== 'function') return;
    const create = credentials._createSecureConnector.bind(credentials);
    credentials._createSecureConnector = (...args) => {
      const connector = create(...args);
      if (typeof connector?.connect !== 'function') return connector;
      const connect = connector.connect.bind(connector);
      connector.connect = async (socket, ...more) => {
        this.#tcp = socket;
        if (this.#isClosed) this.close();
        const secured = await connect(socket, ...more);
        this.#top = secured?.socket;
        return secured;
      };
      return connector;
    };
  }

  /**
   * Lets `close` end a dial, too. gRPC never ends one, so a dead machine would keep the process alive for two minutes. But
   * it passes each address to `net.connect` as the options, and these can have a signal. The channel must have a local
   * pool. If a release of gRPC has other private parts, this has no effect.
   */
  ownDials(channel: ChannelInterface): void {
    const pool = (channel as ChannelWithPool).internalChannel?.subchannelPool;
    if (typeof pool?.getOrCreateSubchannel !== 'function') return;
    const create = pool.getOrCreateSubchannel.bind(pool);
    const { signal } = this.#dial;
    const withSignal = (address: object): object => ({
      ...address,
      // gRPC may dial once more after the close. With a signal that has aborted, Node.js would connect and leak the socket.
      get signal(): AbortSignal {
        signal.throwIfAborted();
        return signal;
      },
    });
    pool.getOrCreateSubchannel = (target, address, ...more) => create(target, withSignal(address), ...more);
  }

  /** Whether a part of a message counts, too. */
  get countsBytes(): boolean {
    return Boolean(this.#tcp?.bytesRead);
  }

  /** Rises when something arrives. */
  get received(): number {
    return this.#tcp?.bytesRead || this.#messageBytes;
  }

  addMessage(bytes: Uint8Array): void {
    // Five bytes precede each message, so an empty one counts, too.
    this.#messageBytes += 5 + bytes.length;
  }

  /** Ends the connection. gRPC would wait until the node has taken all bytes, which a frozen one never does. */
  close(): void {
    this.#isClosed = true;
    setImmediate(() => {
      this.#top?.destroy?.();
      this.#tcp?.destroy?.();
      // These sockets may belong to an attempt that has failed, and gRPC may be dialling again.
      this.#dial.abort();
    });
  }
}
