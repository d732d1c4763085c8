// Lets the search take whole questions. The theme looks for each word as a prefix, so the "I" of "how do I"
// finds "Iceberg". A word with a weight ("word^1") is stemmed instead, and common words then match nothing.
// A single word, which may not be typed to its end, is also looked for as a prefix.
const post = Worker.prototype.postMessage;
Worker.prototype.postMessage = function (message, ...rest) {
  if (typeof message?.data === "string") {
    const words = message.data.match(/[\p{L}\p{N}_]+/gu) ?? [];
    const terms = [...words.map((word) => `${word}^10`), ...(words.length === 1 ? words : [])];
    message = { ...message, data: terms.join(" ") };
  }
  post.call(this, message, ...rest);
};
