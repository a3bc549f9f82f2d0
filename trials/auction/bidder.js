// Bids with kafkajs until it is killed, and prints each acknowledged bid.
const { Kafka, logLevel } = require("kafkajs");

(async () => {
  const producer = new Kafka({ brokers: process.env.KAFKA_SERVERS.split(","), logLevel: logLevel.NOTHING }).producer();
  await producer.connect();
  for (let number = 0; ; number++) {
    const message = { key: `lot-${number % 7}`, value: JSON.stringify({ bidder: "kafkajs", number }) };
    await producer.send({ topic: "bids", messages: [message] }).then(() => console.log("kafkajs", number), console.error);
    await new Promise((resolve) => setTimeout(resolve, 600));
  }
})();
