// Sphinx scores a page by the best single word of the query, so dozens of pages tie and appear in alphabetical order.
// This scorer prefers the pages whose headings contain more of the words, and then the how-to guides.
var Scorer = {
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  score([page, , , , score, , kind]) {
    const { docnames, titleterms } = Search._index;
    const [, words] = Search._parseQuery(new URLSearchParams(location.search).get("q"));
    const inHeadings = [...words].filter((word) => [titleterms[word]].flat().includes(docnames.indexOf(page)));
    const bonus = kind === "object" ? 0 : 5 * Math.max(inHeadings.length - 1, 0);
    return score + bonus + (page.startsWith("docs/how-to/") ? 1 : 0);
  },
};
