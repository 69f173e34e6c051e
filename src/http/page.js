(() => {
  'use strict';
  const find = id => document.getElementById(id);
  const filter = find('filter'), pause = find('pause'), live = find('live');
  let paused = false, timer = 0, failures = 0, last = Date.now();
  document.documentElement.classList.add('on');

  // The text after `#` in the address is the id of a part of the page, or a filter. Example: /debug/quic#n4.
  try {
    const word = decodeURIComponent(location.hash.slice(1));
    filter.value = find(word) === null ? word : '';
  } catch { filter.value = ''; }

  // Shows only the rows that contain every word of the filter.
  const apply = () => {
    const words = filter.value.toLowerCase().split(/\s+/).filter(Boolean);
    for (const row of document.querySelectorAll('tr[data-row]')) {
      const text = row.textContent.toLowerCase();
      row.hidden = !words.every(word => text.includes(word));
    }
  };

  // Puts the number of problems into the title. People with many browser tabs then see which node has a
  // problem.
  const name = document.title;
  const mark = () => {
    const problems = document.querySelectorAll('#health .bad').length;
    document.title = (problems > 0 ? '(' + problems + ') ' : '') + name;
  };

  // While somebody selects text in a part of the page, the script does not update that part. An update would
  // remove the selection.
  const isSelecting = part => {
    const selection = getSelection();
    return selection !== null && !selection.isCollapsed && selection.containsNode(part, true);
  };

  const take = html => {
    const fresh = new DOMParser().parseFromString(html, 'text/html');
    for (const part of fresh.querySelectorAll('[data-part]')) {
      const old = find(part.id);
      if (old === null || old.innerHTML === part.innerHTML || isSelecting(old)) continue;
      const places = [...old.querySelectorAll('.scroll')].map(box => [box.scrollLeft, box.scrollTop]);
      old.replaceWith(part);
      part.querySelectorAll('.scroll').forEach((box, i) => box.scrollTo(...(places[i] || [0, 0])));
    }
    apply();
    mark();
  };

  const say = (text, isBad) => {
    live.textContent = text;
    live.classList.toggle('bad', isBad);
  };

  const refresh = async () => {
    timer = 0;
    if (paused || document.hidden) return;
    try {
      // The node sends only a part of a long table, so it must know what the reader looks for.
      const words = filter.value.toLowerCase().match(/[\w.-]+/g) || [];
      const answer = await fetch('?part&find=' + words.join('+'), { cache: 'no-store', signal: AbortSignal.timeout(5000) });
      if (!answer.ok) throw new Error(answer.status);
      take(await answer.text());
      failures = 0;
      last = Date.now();
      say('live', false);
    } catch {
      failures += 1;
      say('no answer for ' + Math.round((Date.now() - last) / 1000) + ' s', true);
    }
    plan(failures > 3 ? 3000 : 1000);
  };

  const plan = delay => {
    if (timer === 0 && !paused && !document.hidden) timer = setTimeout(refresh, delay);
  };

  pause.addEventListener('click', () => {
    paused = !paused;
    pause.textContent = paused ? 'Go on' : 'Pause';
    pause.setAttribute('aria-pressed', String(paused));
    say(paused ? 'paused' : 'live', false);
    clearTimeout(timer);
    timer = 0;
    plan(0);
  });
  filter.addEventListener('input', () => {
    apply();
    clearTimeout(timer);
    timer = 0;
    plan(200);
  });
  document.addEventListener('visibilitychange', () => plan(0));
  document.addEventListener('keydown', event => {
    if (event.key === '/' && document.activeElement !== filter) {
      event.preventDefault();
      filter.focus();
    }
  });
  apply();
  mark();
  say('live', false);
  plan(filter.value === '' ? 1000 : 0);
})();
