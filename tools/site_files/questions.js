// Makes the search work for whole questions. The theme searches for each word as a prefix, so the "I" in "how do I"
// finds "Iceberg". A word with a boost ("word^1") is stemmed instead, and stop words then match nothing. A query of
// a single word is also searched as a prefix, because the user may still be typing it.
const post = Worker.prototype.postMessage;
Worker.prototype.postMessage = function (message, ...rest) {
  if (typeof message?.data === "string") {
    const words = message.data.match(/[\p{L}\p{N}_]+/gu) ?? [];
    const terms = [...words.map((word) => `${word}^10`), ...(words.length === 1 ? words : [])];
    message = { ...message, data: terms.join(" ") };
  }
  post.call(this, message, ...rest);
};
