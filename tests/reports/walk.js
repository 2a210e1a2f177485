/* Visit every stop of every play. Return the number of stops and the layout problems found. */
((look) => {
  const found = [];
  let stops = 0;
  for (const { name } of JSON.parse(document.getElementById("data").textContent).plays) {
    tercet.go(`#${name}/1`);
    for (let last = ""; last !== document.body.dataset.stop; document.getElementById("forward").click()) {
      last = document.body.dataset.stop;
      stops += 1;
      for (const problem of look()) found.push(`${name}, stop ${Number(last) + 1}: ${problem}`);
    }
  }
  return [stops, found];
})
