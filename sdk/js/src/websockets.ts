/**
 * The WebSocket transport of a link.
 *
 * It uses the WebSocket of the runtime, or the package `ws` for TLS options, which no runtime accepts.
 * Node.js always prefers `ws`: its own WebSocket hides the cause of a failure, and cannot be aborted,
 * so a silent peer would keep the socket and the process alive.
 */

import type { TlsSettings } from "./credentials.js";
import { invalidRequest } from "./errors.js";
import { ConnectionEnded, type Socket, type SocketListener, withPlainCause } from "./sockets.js";

const DRAIN_POLL_MS = 10; // a WebSocket has no event for the end of its buffered data

type WebSocketOpener = (url: string, listener: SocketListener) => Socket;

/** What the client needs of the package `ws`, beyond the standard interface. */
interface NodeWebSocket extends WebSocket {
  on(event: "upgrade", listener: (response: { socket: RawSocket }) => void): void;
  once(event: "open", listener: () => void): void;
  terminate(): void;
}

interface RawSocket {
  prependListener(event: "data", listener: () => void): void;
}

/** The function that opens a socket. `tls` is undefined if the program has no TLS options. */
export async function loadWebSocket(tls?: TlsSettings): Promise<WebSocketOpener> {
  const ws =
    tls || globalThis.navigator?.userAgent?.startsWith("Node.js")
      ? await import(/* webpackIgnore: true */ "ws" as string).catch(() => ({}))
      : {};
  if (!ws.WebSocket) {
    if (tls)
      throw invalidRequest("the WebSocket of this runtime has no TLS options: use only wss://");
    return (url, listener) => asSocket(new WebSocket(url), listener);
  }
  return (url, listener) => {
    const socket: NodeWebSocket = new ws.WebSocket(url, { ...tls, perMessageDeflate: false });
    // Only from "open" on, the bytes of the socket are frames.
    socket.on("upgrade", (response) =>
      socket.once("open", () =>
        response.socket.prependListener("data", () => listener.onProgress()),
      ),
    );
    return { ...asSocket(socket, listener), abort: () => socket.terminate() };
  };
}

function asSocket(socket: WebSocket, listener: SocketListener): Socket {
  socket.binaryType = "arraybuffer";
  socket.onmessage = ({ data }) => listener.onData(new Uint8Array(data));
  socket.onerror = (event) => {
    const { error, message } = event as ErrorEvent;
    // Without a code, the cause is a response of a load balancer, or the runtime hides it.
    listener.onEnd(
      error?.code ? withPlainCause(error) : new ConnectionEnded(message || "the WebSocket failed"),
    );
  };
  socket.onclose = ({ reason }) => listener.onEnd(new ConnectionEnded(reason || undefined));
  const whenDrained = (onDrained: () => void) => {
    if (socket.readyState !== socket.OPEN) return;
    setTimeout(() => (socket.bufferedAmount ? whenDrained(onDrained) : onDrained()), DRAIN_POLL_MS);
  };
  return {
    hasTls: socket.url.startsWith("wss:"),
    write: (data) => socket.send(data),
    unsentBytes: () => socket.bufferedAmount,
    whenDrained,
    close: async () => socket.close(),
    abort: () => socket.close(),
  };
}
