// The AWS SDK for JavaScript, which verifies the MD5 sums of bodies, and two job frameworks on top of it.
// Usage: node client.mjs sdk|sqs-consumer|squiss

import assert from "node:assert/strict";
import { once } from "node:events";
import { QueueDoesNotExist, SQS } from "@aws-sdk/client-sqs";
import { Consumer } from "sqs-consumer";
import { Squiss } from "squiss-ts";

const BODY = "a\r\n<b>&amp;]]> é🐕 ";
const JOBS = Array.from({ length: 25 }, (_, number) => `job ${number}`);
const sqs = new SQS();

async function sdk() {
  const { QueueUrl } = await sqs.createQueue({ QueueName: "sdk" });
  const MessageAttributes = { raw: { DataType: "Binary", BinaryValue: new Uint8Array([0, 255]) } };
  const Entries = [{ Id: "a", MessageBody: BODY, MessageAttributes }, { Id: "b", MessageBody: "\0" }];
  assert.equal((await sqs.sendMessageBatch({ QueueUrl, Entries })).Failed[0].Code, "InvalidMessageContents");
  const { Messages } = await sqs.receiveMessage({ QueueUrl, WaitTimeSeconds: 20, MessageAttributeNames: ["All"] });
  assert.deepEqual([Messages[0].Body, [...Messages[0].MessageAttributes.raw.BinaryValue]], [BODY, [0, 255]]);
  await sqs.deleteQueue({ QueueUrl });
  await assert.rejects(sqs.purgeQueue({ QueueUrl }), QueueDoesNotExist);
}

// Every job fails once. A FIFO queue must still finish them in order.
async function consumer() {
  const Attributes = { FifoQueue: "true", ContentBasedDeduplication: "true" };
  const { QueueUrl } = await sqs.createQueue({ QueueName: "consumer.fifo", Attributes });
  for (const MessageBody of JOBS) await sqs.sendMessage({ QueueUrl, MessageBody, MessageGroupId: "g" });
  const failed = new Set();
  const finished = [];
  const worker = Consumer.create({
    queueUrl: QueueUrl,
    sqs,
    terminateVisibilityTimeout: true,
    suppressFifoWarning: true,
    visibilityTimeout: 60,
    heartbeatInterval: 1,
    async handleMessage(message) {
      if (failed.size < failed.add(message.Body).size) throw new Error("the first attempt");
      finished.push(message.Body);
      return message;
    },
  });
  worker.on("error", (error) => assert.fail(error));
  worker.start();
  await new Promise((resolve) => worker.on("message_processed", () => finished.length === JOBS.length && resolve()));
  worker.stop({ abort: true });
  assert.deepEqual(finished, JOBS);
  await assertEmpty(QueueUrl);
}

// Every job is released once, and then deleted in a batch.
async function squiss() {
  const worker = new Squiss({ queueName: "squiss", SQS: sqs, deleteWaitMs: 50, maxInFlight: 15 });
  await worker.createQueue();
  assert.equal((await worker.sendMessages(JOBS, 0, { kind: "test", size: 3 })).Successful.length, JOBS.length);
  const released = new Set();
  const deleted = [];
  worker.on("error", (error) => assert.fail(error));
  worker.on("message", (message) => {
    assert.deepEqual(message.attributes, { kind: "test", size: 3 });
    return released.size < released.add(message.body).size ? message.release() : message.del();
  });
  worker.on("deleted", ({ msg }) => deleted.push(msg.body));
  await worker.start();
  while (deleted.length < JOBS.length) await once(worker, "deleted");
  await worker.stop();
  assert.deepEqual(deleted.sort(), [...JOBS].sort());
  await assertEmpty(await worker.getQueueUrl());
}

async function assertEmpty(QueueUrl) {
  const { Attributes } = await sqs.getQueueAttributes({ QueueUrl, AttributeNames: ["All"] });
  assert.deepEqual([Attributes.ApproximateNumberOfMessages, Attributes.ApproximateNumberOfMessagesNotVisible], ["0", "0"]);
}

await { sdk, "sqs-consumer": consumer, squiss }[process.argv[2]]();
console.log("ok");
process.exit(0);
