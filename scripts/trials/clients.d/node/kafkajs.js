// A relay and a consumer with the defaults of KafkaJS; see ../programs.py.

import { argv, stdin, stdout } from "node:process";
import { createInterface } from "node:readline";

import { Kafka } from "kafkajs";

const [role, brokers, topic] = argv.slice(2);
const kafka = new Kafka({ brokers: brokers.split(",") });

/** @returns {Promise<void>} */
async function relay() {
  const producer = kafka.producer();
  await producer.connect();
  for await (const line of createInterface({ input: stdin })) {
    const [id, key, value] = line.split("\t");
    await producer.send({ topic, messages: [{ key, value: value === "null" ? null : value, headers: { "message-id": id } }] });
  }
  await producer.disconnect();
}

/** @returns {Promise<void>} */
async function consume() {
  const consumer = kafka.consumer({ groupId: topic });
  await consumer.connect();
  await consumer.subscribe({ topic });
  await consumer.run({
    eachMessage: async ({ message }) => {
      stdout.write(`event\t${message.headers?.["message-id"]}\t${message.key}\t${message.value}\n`);
    },
  });
}

await (role === "relay" ? relay() : consume());
