// Run queries through the built site's own search worker: node search.js SITE QUERY...
// Prints {query: [location, ...]} with the best result first.
const fs = require("node:fs");
const path = require("node:path");

const [site, ...queries] = process.argv.slice(2);
const workers = path.join(site, "assets", "javascripts", "workers");
const index = JSON.parse(fs.readFileSync(path.join(site, "search.json"), "utf8"));
const [SETUP, QUERY] = [0, 2];

globalThis.self = {};
require(path.resolve(workers, fs.readdirSync(workers).find((name) => /^search.*\.js$/.test(name))));

function request(type, data) {
  return new Promise((resolve) => {
    self.postMessage = (reply) => resolve(reply.data);
    self.onmessage({ data: { type, data } });
  });
}

async function main() {
  await request(SETUP, index);
  const results = {};
  for (const input of queries) {
    const found = await request(QUERY, { input });
    results[input] = found.items.map((item) => index.items[item.id].location);
  }
  console.log(JSON.stringify(results));
}

main();
