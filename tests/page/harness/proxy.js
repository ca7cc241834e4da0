// A TCP proxy in front of PostgreSQL or a single Kafka broker. To its clients, a stop is one of the server.

import { once } from "node:events";
import { connect, createServer } from "node:net";
import { listen } from "./scene.js";

/** @import { Socket } from "node:net" */

export class Proxy {
  /** @type {Set<Socket>} */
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
      if (isKafka) this.rewrite(server, client, target.hostname, port);
      else server.pipe(client);
      client.pipe(server);
    });
  }

  /**
   * Passes a broker's answers on, with the proxy's port in place of its own. A client that sees the real one only once
   * stays connected to it. A chunk may have several answers, or a part of one.
   * @param {Socket} broker @param {Socket} client @param {string} host @param {number} port
   */
  rewrite(broker, client, host, port) {
    const address = Buffer.from([...Buffer.from(host), 0, 0, port >> 8, port & 255]);
    let unsent = Buffer.alloc(0);
    broker.on("data", (/** @type {Buffer} */ chunk) => {
      unsent = Buffer.concat([unsent, chunk]);
      while (unsent.length >= 4 && unsent.length >= 4 + unsent.readInt32BE(0)) {
        const answer = unsent.subarray(0, 4 + unsent.readInt32BE(0));
        unsent = unsent.subarray(answer.length);
        for (let at = answer.indexOf(address); at >= 0; at = answer.indexOf(address, at + 1)) {
          answer.writeInt32BE(this.port, at + address.length - 4);
        }
        client.write(answer);
      }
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
