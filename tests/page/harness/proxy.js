// A TCP proxy in front of PostgreSQL or a single Kafka broker. To its clients, a stop is one of the server.

import { once } from "node:events";
import { connect, createServer } from "node:net";
import { listen } from "./scene.js";

export class Proxy {
  /** @type {Set<import("node:net").Socket>} */
  sockets = new Set();
  port = 0;

  /** @param {URL} target @param {boolean} isKafka */
  constructor(target, isKafka) {
    const port = Number(target.port) || 5432;
    this.server = createServer((client) => {
      const server = connect(port, target.hostname);
      for (const socket of [client, server]) {
        this.sockets.add(socket);
        socket.on("error", () => socket.destroy());
        socket.on("close", () => {
          this.sockets.delete(socket);
          client.destroy();
          server.destroy();
        });
      }
      // A broker names its own address in its answers, and clients would connect to that.
      const address = Buffer.from([...Buffer.from(target.hostname), 0, 0, port >> 8, port & 255]);
      server.on("data", (/** @type {Buffer} */ chunk) => {
        const at = isKafka ? chunk.indexOf(address) : -1;
        if (at >= 0) chunk.writeInt32BE(this.port, at + address.length - 4);
        client.write(chunk);
      });
      client.pipe(server);
    });
  }

  async start() {
    this.port = await listen(this.server, this.port);
    return `127.0.0.1:${this.port}`;
  }

  async stop() {
    if (!this.server.listening) return;
    const closed = once(this.server.close(), "close");
    this.sockets.forEach((socket) => socket.destroy());
    await closed;
  }
}
