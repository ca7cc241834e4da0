// A NestJS microservice that reads a RabbitMQ queue; see ../programs.py.

import { argv, stdout } from "node:process";

import { Controller, Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { Ctx, EventPattern, Payload, Transport } from "@nestjs/microservices";

const [url, queue] = argv.slice(3);

class Orders {
  /**
   * @param {unknown} order
   * @param {import("@nestjs/microservices").RmqContext} context
   * @returns {void}
   */
  placed(order, context) {
    const { messageId, headers } = context.getMessage().properties;
    stdout.write(`event\t${messageId}\t${headers.walpost_key}\t${JSON.stringify(order === "" ? null : order)}\n`);
  }
}

class Shop {}

// JavaScript has no syntax for decorators, so they are called.
Payload()(Orders.prototype, "placed", 0);
Ctx()(Orders.prototype, "placed", 1);
EventPattern("shop.OrderPlaced")(Orders.prototype, "placed", { value: Orders.prototype.placed });
Controller()(Orders);
Module({ controllers: [Orders] })(Shop);

/** @type {import("@nestjs/microservices").RmqOptions} */
const settings = {
  transport: Transport.RMQ,
  options: {
    urls: [url],
    queue,
    noAssert: true,
    deserializer: { deserialize: (data, properties) => ({ pattern: properties?.type, data }) },
  },
};
const service = await NestFactory.createMicroservice(Shop, settings);
await service.listen();
