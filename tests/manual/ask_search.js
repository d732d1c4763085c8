// node tests/manual/ask_search.js SITE QUESTION…: prints the first hits of the built site's own search, a line
// for each question. It runs the theme's worker with the site's index, as a browser does.
const fs = require("fs");
const [site, ...questions] = process.argv.slice(2);
const workers = `${site}/assets/javascripts/workers`;
const run = (path) => (0, eval)(fs.readFileSync(path, "utf8"));
let handle, answer;
Object.assign(globalThis, {
  self: globalThis,
  importScripts() {},
  addEventListener: (_, listener) => (handle = listener),
  postMessage: (message) => (answer = message),
  Worker: class {
    postMessage(data) {
      this.done = handle({ data });
    }
  },
});
run(`${workers}/${fs.readdirSync(workers).find((name) => name.endsWith(".min.js"))}`);
run(`${site}/tools/site_files/questions.js`);

(async () => {
  const worker = new Worker();
  const index = JSON.parse(fs.readFileSync(`${site}/search/search_index.json`));
  worker.postMessage({ type: 0, data: { ...index, options: {} } });
  await worker.done;
  for (const question of questions) {
    worker.postMessage({ type: 2, data: question });
    await worker.done;
    console.log(answer.data.items.slice(0, 3).map((page) => page[0].location).join(" "));
  }
})();
