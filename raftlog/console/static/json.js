// A JSON parser for display. JSON.parse would round large numbers and drop all but the last of duplicate keys.

/**
 * Parses a JSON object or array into { type, ... }. Returns null for any other text.
 *
 * For the type "object", `items` is the list of [name, value] pairs in their original order. For "array", `items`
 * is the list of values. For "string", `text` is the decoded string. For "number", "true", "false" and "null",
 * `text` is the source text.
 */
export function parseJson(text) {
  if (!/^\s*[[{]/.test(text)) return null; // a scalar is just as readable as plain text
  try {
    const parser = new Parser(text);
    const value = parser.value();
    parser.space();
    return parser.at === text.length ? value : null;
  } catch (error) {
    if (error instanceof SyntaxError || error instanceof RangeError) return null; // RangeError: nested too deeply
    throw error;
  }
}

const SPACE = /[ \t\n\r]*/y;
const WORD = /-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?|true|false|null/y;

class Parser {
  constructor(text) {
    this.text = text;
    this.at = 0;
  }

  space() {
    SPACE.lastIndex = this.at;
    SPACE.test(this.text);
    this.at = SPACE.lastIndex;
  }

  /** Skips `character` if it comes next, and returns whether it did. */
  skip(character) {
    this.space();
    if (this.text[this.at] !== character) return false;
    this.at += 1;
    return true;
  }

  expect(character) {
    if (!this.skip(character)) throw new SyntaxError(`expected ${character}`);
  }

  value() {
    this.space();
    const first = this.text[this.at];
    if (first === "{") return { type: "object", items: this.items("}", () => this.pair()) };
    if (first === "[") return { type: "array", items: this.items("]", () => this.value()) };
    if (first === '"') return { type: "string", text: this.string() };
    WORD.lastIndex = this.at;
    const found = WORD.exec(this.text);
    if (!found) throw new SyntaxError("expected a value");
    this.at = WORD.lastIndex;
    return { type: /[a-z]$/.test(found[0]) ? found[0] : "number", text: found[0] };
  }

  items(end, item) {
    this.at += 1;
    const found = [];
    if (this.skip(end)) return found;
    do found.push(item());
    while (this.skip(","));
    this.expect(end);
    return found;
  }

  pair() {
    this.space();
    const name = this.string();
    this.expect(":");
    return [name, this.value()];
  }

  string() {
    if (this.text[this.at] !== '"') throw new SyntaxError("expected a string");
    let end = this.at;
    let slashes;
    do {
      end = this.text.indexOf('"', end + 1);
      if (end < 0) throw new SyntaxError("unterminated string");
      for (slashes = 0; this.text[end - 1 - slashes] === "\\"; ) slashes += 1;
    } while (slashes % 2);
    const found = JSON.parse(this.text.slice(this.at, end + 1));
    this.at = end + 1;
    return found;
  }
}
