// Three requests of Kafka's protocol. Kafka's own tools would start a JVM for each.
// https://kafka.apache.org/protocol

import { connect } from "node:net";

/** @param {number} value @param {number} bytes */
function integer(value, bytes) {
  const buffer = Buffer.alloc(bytes);
  buffer.writeIntBE(value, 0, bytes);
  return buffer;
}

/** @param {string} value */
const string = (value) => Buffer.concat([integer(Buffer.byteLength(value), 2), Buffer.from(value)]);
/** @param {Buffer[][]} items */
const array = (items) => Buffer.concat([integer(items.length, 4), ...items.flat()]);

const TIMEOUT = integer(60_000, 4);

/** Returns the answer after its correlation id and throttle time. @param {number} key @param {number} version @param {Buffer[]} body */
async function ask(key, version, body) {
  const broker = new URL(`kafka://${String(process.env.KAFKA_BROKERS).split(",")[0]}`);
  const request = Buffer.concat([integer(key, 2), integer(version, 2), integer(1, 4), string("page-test"), ...body]);
  const socket = connect(Number(broker.port), broker.hostname).setTimeout(70_000, () => socket.destroy());
  socket.write(Buffer.concat([integer(request.length, 4), request]));
  let answer = Buffer.alloc(0);
  for await (const chunk of socket) {
    answer = Buffer.concat([answer, chunk]);
    if (answer.length >= 4 && answer.length >= 4 + answer.readInt32BE(0)) return answer.subarray(12);
  }
  throw new Error(`Kafka did not answer request ${key}`);
}

/** @param {string} topic @param {number} code */
function check(topic, code) {
  if (code !== 0) throw new Error(`Kafka refused a request about topic ${topic} with error ${code}`);
}

/** @param {string} topic @param {number} partitions @param {number} maxBytes */
export async function createTopic(topic, partitions, maxBytes) {
  const settings = array([[string("max.message.bytes"), string(String(maxBytes))]]);
  const topics = array([[string(topic), integer(partitions, 4), integer(-1, 2), array([]), settings]]);
  const answer = await ask(19, 4, [topics, TIMEOUT, integer(0, 1)]);
  check(topic, answer.readInt16BE(4 + string(topic).length));
}

/** @param {string} topic @param {number} maxBytes */
export async function setMaxBytes(topic, maxBytes) {
  const settings = array([[string("max.message.bytes"), integer(0, 1), string(String(maxBytes))]]);
  const answer = await ask(44, 0, [array([[integer(2, 1), string(topic), settings]]), integer(0, 1)]);
  check(topic, answer.readInt16BE(4));
}

/** @param {string[]} topics */
export async function deleteTopics(topics) {
  await ask(20, 1, [array(topics.map((topic) => [string(topic)])), TIMEOUT]);
}
