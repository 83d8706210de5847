// Looks at the console in Chromium: main.js check|picture URL FILE [SELECTOR TEXT]…
//
// Both verbs wait until an element of each selector contains its text. `picture` then writes FILE. `check` tests the page,
// and writes pictures whose names begin with FILE. The variable MEMBER_LIST has the list to paste if the page shows only ids.

import assert from "node:assert/strict";
import axe from "axe-core";
import puppeteer from "puppeteer-core";

const [verb, url, file, ...expected] = process.argv.slice(2);
const DEADLINE_MS = 60000;
const LOOKS = [
  { name: "light", scheme: "light", width: 1280 },
  { name: "dark", scheme: "dark", width: 1280 },
  { name: "laptop", scheme: "light", width: 1024 },
  { name: "tablet", scheme: "dark", width: 800 },
  { name: "large-phone", scheme: "dark", width: 390 },
  { name: "phone", scheme: "light", width: 320 },
];

const browser = await puppeteer.launch({
  executablePath: process.env.CHROMIUM,
  // Root cannot have the sandbox. The only page is that of our own member.
  args: ["--disable-gpu", "--disable-quic", "--disable-component-update", ...(process.getuid?.() === 0 ? ["--no-sandbox"] : [])],
});
const page = await browser.newPage();
/** @type {string[]} */
const complaints = [];
page.on("pageerror", (error) => complaints.push(String(error)));
page.on("dialog", (dialog) => complaints.push(`a script has shown ${dialog.message()}`));
page.on("console", (message) => message.type() === "error" && complaints.push(message.text()));
page.on("request", (request) => {
  if (!request.url().startsWith(url) && !request.url().startsWith("data:")) complaints.push(`it asks for ${request.url()}`);
});

/** @param {string} selector @param {string} text */
async function until(selector, text) {
  const shows = (/** @type {string} */ selector, /** @type {string} */ text) =>
    [...document.querySelectorAll(selector)].some((element) => element.textContent?.includes(text));
  await page.waitForFunction(shows, { timeout: DEADLINE_MS, polling: 200 }, selector, text).catch(async () => {
    assert.fail(`no ${selector} shows "${text}":\n${await page.$eval("main", (main) => main.innerText)}\n${complaints}`);
  });
}

/** @param {string} state */
async function audit(state) {
  const violations = /** @type {axe.Result[]} */ (await page.evaluate("axe.run().then((results) => results.violations)"));
  assert.deepEqual(violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`), [], state);
}

/** Tab reaches each control, Enter opens each kind of dialog, and Escape returns to its button. */
async function useKeyboard() {
  const controls = await page.$$("header button:not([hidden]), main :is(a, button, summary)");
  const [unreached, opened] = [new Set(controls.keys()), new Set()];
  const focused = () => page.evaluate((...all) => all.findIndex((one) => one === document.activeElement), ...controls);
  // Regions that scroll are stops, too.
  for (let press = 0; press < controls.length + 4 && unreached.size > 0; press++) {
    await page.keyboard.press("Tab");
    const at = await focused();
    unreached.delete(at);
    const kind = await page.evaluate(() => document.activeElement?.getAttribute("data-opens")?.split(" ")[0]);
    if (!kind || opened.has(kind)) continue;
    opened.add(kind);
    await page.keyboard.press("Enter");
    await page.waitForSelector("dialog[open] #details *");
    await audit(`the dialog of a ${kind}`);
    await page.screenshot({ path: `${file}-${kind}.png` });
    await page.keyboard.press("Escape");
    await page.waitForSelector("dialog:not([open])");
    assert.equal(await focused(), at);
  }
  const hasLinks = await page.$(".matrix");
  assert.deepEqual([[...unreached], [...opened]], [[], hasLinks ? ["restart", "link", "plot"] : ["restart", "plot"]]);
}

/** The page has no name before the list is pasted, and keeps the names when it is loaded again. @param {string} list */
async function paste(list) {
  await page.waitForSelector("#names:not([hidden])", { timeout: DEADLINE_MS });
  assert.ok(!(await page.content()).includes(list.split(", ")[2]));
  await page.screenshot({ path: `${file}-ids.png` });
  await page.click("#names");
  await page.keyboard.sendCharacter(list);
  await until("#learnt", `: ${list.trim().split("\n").length}.`);
  await page.evaluate(axe.source);
  await audit("the dialog of the names");
  await page.screenshot({ path: `${file}-names.png` });
  await page.reload();
}

/** The summary is first, no name is squeezed, only a phone scrolls tables, and no green stands above a poor link. @param {string} look */
async function checkLayout(look) {
  const faults = await page.evaluate(() => {
    const all = (/** @type {string} */ selector) => [...document.querySelectorAll(selector)];
    const top = (/** @type {Element} */ element) => element.getBoundingClientRect().top;
    return [
      ...all("main section").filter((section) => top(section) < top(all("#summary")[0])),
      ...all(".scroll").filter((box) => innerWidth > 500 && box.scrollWidth > box.clientWidth),
      ...all("th bdi").filter((name) => name.getBoundingClientRect().height > 110),
      ...all(".matrix:not(:has(.brief)) bdi").filter((name) => name.getBoundingClientRect().height > 30),
      ...all("main:has(.cell.warning, .cell.problem) .finding.fine"),
    ].map((element) => element.outerHTML.slice(0, 200));
  });
  assert.deepEqual(faults, [], look);
}

/** The pointer at the end of a line shows its value, and the axis has room for it. */
async function usePointer() {
  const plot = ".plot:has([data-plot=memory])";
  await page.$eval(plot, (element) => element.scrollIntoView());
  // A scroll hides the values, and its event comes with the next frame.
  await page.evaluate(() => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done))));
  const end = await page.$$eval(`${plot} > svg .line`, (lines) => {
    const member = lines.findIndex((line) => line.getAttribute("d"));
    const [box, line] = [lines[member].closest("svg"), lines[member]].map((element) => element?.getBoundingClientRect());
    return { member, x: Math.min(line?.right ?? 0, (box?.right ?? 0) - 1), y: (box?.top ?? 0) + 10 };
  });
  await page.mouse.move(end.x, end.y);
  const texts = (/** @type {string} */ selector) => page.$$eval(selector, (all) => all.map((one) => one.textContent ?? ""));
  await page.waitForSelector("#tip:not([hidden])");
  const [value, [top]] = [(await texts("#tip b"))[end.member], await texts(`${plot} .axis.y span`)];
  assert.match(value, /^[\d.]+.MB$/);
  assert.ok(parseFloat(value) <= parseFloat(top), `${value} is above ${top}`);
  await page.screenshot({ path: `${file}-pointer.png` });
  await page.mouse.move(0, 0);
  await page.waitForSelector("#tip[hidden]");
}

/** Makes the page's requests return this data. With `null`, they hang. @param {unknown} data */
function respondWith(data) {
  return page.evaluate((json) => {
    globalThis.fetch = (_, options) =>
      json === "null"
        ? new Promise((_, fail) => options?.signal?.addEventListener("abort", () => fail(new Error("timeout"))))
        : Promise.resolve(new Response(json));
  }, JSON.stringify(data));
}

/** The notice stays in view, and the page gives no verdict. @param {string} notice */
async function expectStale(notice) {
  await until("#trouble", notice);
  await page.evaluate(() => scrollTo(0, document.body.scrollHeight));
  assert.ok(await (await page.$("#trouble"))?.isIntersectingViewport({ threshold: 0.9 }), "the notice is out of view");
  assert.equal(await page.$(".finding.fine"), null);
  const answers = await page.$$eval("[data-opens^=restart]", (all) => all.map((one) => one.firstChild?.textContent));
  assert.deepEqual(new Set(answers), new Set(["unknown"]));
}

/** An open finding keeps its state and the focus when the one above it clears. @param {{ report: object }} data */
async function clearFinding(data) {
  const findings = ["first", "second", "third"].map((id) => ({ id, level: "hint", says: id, because: "", do: [id] }));
  await respondWith({ ...data, report: { ...data.report, findings } });
  await until("#findings", "third");
  await page.focus(".finding:nth-child(2) summary");
  await page.keyboard.press("Enter");
  await respondWith({ ...data, report: { ...data.report, findings: findings.slice(1) } });
  await until(".finding:first-child", "second");
  assert.deepEqual(await page.$$eval(".finding details[open] li", (all) => all.map((one) => one.textContent)), ["second"]);
  assert.ok(await page.$(".finding:first-child summary:focus"));
}

async function check() {
  await until(".plot:has([data-plot=memory]) .axis.y", "MB");
  // Otherwise the page would change between two steps.
  const data = await page.evaluate(async () => (await fetch("console/data")).json());
  await respondWith(data);
  await page.$eval("#pause", (button) => /** @type {HTMLElement} */ (button).click());
  await expectStale("paused");
  await page.evaluate(axe.source);
  await page.evaluate(() => scrollTo(0, 0));
  await audit("paused");
  await page.$eval("#pause", (button) => /** @type {HTMLElement} */ (button).click());
  await page.waitForSelector("#trouble:empty");
  await useKeyboard();
  await usePointer();
  for (const { name, scheme, width } of LOOKS) {
    await page.setViewport({ width, height: 800 });
    await page.emulateMediaFeatures([{ name: "prefers-color-scheme", value: scheme }]);
    await page.screenshot({ path: `${file}-${name}.png`, fullPage: true });
    await audit(name);
    await checkLayout(name);
    assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is too wide`);
  }
  assert.equal(await page.$("img"), null);
  assert.deepEqual(complaints, []);
  await clearFinding(data);

  // The member hangs, and the request fails. Then the page recovers, and keeps the focus.
  await respondWith({ ...data, report: { ...data.report, findings: [] } });
  await page.waitForFunction(() => !document.querySelector("#findings")?.textContent?.includes("third"));
  await respondWith(null);
  await expectStale("Waiting for this member");
  await expectStale("Cannot load data");
  await page.screenshot({ path: `${file}-stale.png` });
  await page.focus(".plot button");
  await respondWith(data);
  await page.waitForSelector("#trouble:empty", { timeout: DEADLINE_MS });
  assert.ok(await page.$(".plot button:focus"));
}

try {
  await page.setViewport({ width: 1280, height: 800 });
  await page.goto(url);
  if (process.env.MEMBER_LIST) await paste(process.env.MEMBER_LIST);
  for (let at = 0; at < expected.length; at += 2) await until(expected[at], expected[at + 1]);
  await (verb === "check" ? check() : page.screenshot({ path: file, fullPage: true }));
} finally {
  await browser.close();
}
