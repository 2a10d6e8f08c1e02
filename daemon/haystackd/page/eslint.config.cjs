const js = require("@eslint/js");

const browser = ["AbortSignal", "document", "fetch", "performance", "setInterval", "setTimeout"];
const globals = Object.fromEntries(browser.map((name) => [name, "readonly"]));

module.exports = [js.configs.recommended, { files: ["page.js"], languageOptions: { globals } }];
