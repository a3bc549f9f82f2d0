// Ten vehicles that publish with kafkajs until the input ends. Prints each acknowledged position.
const fs = require("fs");
const { Kafka, logLevel } = require("kafkajs");
const env = process.env;

async function main() {
  const producer = new Kafka({
    brokers: env.KAFKA_SERVERS.split(","),
    ssl: { ca: [fs.readFileSync(env.CORGI_CA_FILE)] },
    sasl: { mechanism: "scram-sha-512", username: env.CORGI_USER, password: env.CORGI_PASSWORD },
    logLevel: logLevel.WARN,
    logCreator: () => (entry) => console.error(JSON.stringify(entry.log)),
  }).producer({ idempotent: true, maxInFlightRequests: 1, retry: { initialRetryTime: 100, maxRetryTime: 1000, retries: 100 } });
  await producer.connect();
  let over = false;
  process.stdin.on("end", () => (over = true)).resume();
  for (let number = 1; !over && number < 50000; number++) {
    const messages = [...Array(10).keys()].map((vehicle) => ({ key: `js-${vehicle}`, value: String(number) }));
    // After a change of leader, one send to several partitions can succeed without having sent to all of them.
    const sends = process.argv.includes("--together") ? [messages] : messages.map((message) => [message]);
    for (const some of sends) {
      const stored = await producer.send({ topic: "positions", messages: some });
      if (some.length > 1 && stored.length < 4) console.error(`position ${number}: answers of ${stored.length} partitions`);
    }
    messages.forEach(({ key }) => console.log(key, number));
    await new Promise((resolve) => setTimeout(resolve, process.argv.includes("--busy") ? 0 : 250));
  }
  await producer.disconnect();
}
main();
