// Exercise the v2 API with npm's node-etcd package. Arguments: MODULE URL,URL...
const [, , modulePath, urls] = process.argv;
const Etcd = require(modulePath);
const client = new Etcd(urls.split(","));

function check(what, condition) {
  if (!condition) throw new Error(`node-etcd: ${what}`);
  console.log("ok", what);
}

function request(method, ...words) {
  return new Promise((resolve, reject) => {
    client[method](...words, (error, body) => (error ? reject(error) : resolve(body)));
  });
}

async function rejected(code, ...words) {
  const error = await request(...words).catch((problem) => problem);
  check(`error ${code}`, error.errorCode === code);
}

/* Each request goes to any member, which may be stale unless the read uses quorum=true. */
function latest(key, options = {}) {
  return request("get", key, { ...options, quorum: true });
}

async function keys() {
  check("set", (await request("set", "/js/a", "1")).node.value === "1");
  await request("compareAndSwap", "/js/a", "2", "1");
  await rejected(101, "compareAndSwap", "/js/a", "3", "1");
  check("get", (await latest("/js/a")).node.value === "2");
  for (const value of ["x", "y"]) await request("create", "/js/queue", value);
  const queue = await latest("/js/queue", { sorted: true });
  const values = queue.node.nodes.map((node) => node.value).join();
  check(`in order: ${values}`, values === "x,y");
  await request("set", "/js/short", "1", { ttl: 60 });
  check("ttl", (await latest("/js/short")).node.ttl > 0);
}

async function watches() {
  const begin = (await request("set", "/jw/0", "0")).node.modifiedIndex + 1;
  const watcher = client.watcher("/jw", begin, { recursive: true });
  const received = [];
  const all = new Promise((resolve) => {
    watcher.on("change", (event) => {
      received.push(event.node.value || event.action);
      if (received.length === 6) resolve();
    });
  });
  for (let number = 1; number <= 5; number += 1) await request("set", `/jw/${number % 2}`, `${number}`);
  await request("rmdir", "/jw", { recursive: true });
  await all;
  check("watch", received.join() === "1,2,3,4,5,delete");
  watcher.stop();
}

async function main() {
  await keys();
  await watches();
  await rejected(100, "get", "/jw", { quorum: true });
  await request("rmdir", "/js", { recursive: true });
  check("synchronous calls", client.getSync("/js", { quorum: true }).err.errorCode === 100);
  console.log("ok all");
  process.exit(0);
}

main().catch((problem) => {
  console.error(problem);
  process.exit(1);
});
