// Rewrite each query before the theme's search worker gets it.
//
// The worker treats every word as a prefix. In "retry a failed job", the "a" would then match all words that
// start with it, and long pages would win. It also rejects a flag such as "--data-dir" as a syntax error.

const QUERY_MESSAGE = 2;
const WHOLE_WORD_BOOST = 20;
const post = Worker.prototype.postMessage;

Worker.prototype.postMessage = function (message) {
  if (message.type !== QUERY_MESSAGE) return post.call(this, message);
  const words = message.data.match(/[\p{L}\p{N}_.]+/gu) ?? [];
  // A boost makes a word exact. Only the last word is also a prefix, because it may be unfinished.
  const terms = [...words.map((word) => `${word}^${WHOLE_WORD_BOOST}`), ...words.slice(-1)];
  return post.call(this, { ...message, data: terms.join(" ") });
};
