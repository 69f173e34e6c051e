// Keeps the page current. The node sends all parts as HTML, and the script changes only what
// differs, so that the reader keeps the focus, the selection and the place on the page.
(() => {
  'use strict';

  const INTERVAL_MS = 1000;
  // Of a tab in the background, only the title shows. Each refresh makes the node ask its peers.
  const HIDDEN_INTERVAL_MS = 15000;
  // The node itself waits for its peers for less than a second.
  const TIMEOUT_MS = 5000;
  const TYPING_PAUSE_MS = 200;

  /** @type {(id: string) => HTMLElement} */
  const find = id => /** @type {HTMLElement} */ (document.getElementById(id));
  const root = document.documentElement;
  const main = /** @type {HTMLElement} */ (document.querySelector('main'));
  const filter = /** @type {HTMLInputElement} */ (find('filter'));
  const pause = find('pause');
  const title = document.title;

  let isPaused = false;
  let isAnswering = true;
  let answeredAt = new Date();
  let timer = 0;
  // An answer counts only if no other refresh has been planned since its request.
  let round = 0;

  // ---- changing the document in place

  /**
   * Returns what identifies a node among its siblings. Those with the same key match in order.
   * @param {Node} node
   */
  function keyOf(node) {
    if (node instanceof HTMLTableRowElement) {
      return 'row ' + (node.querySelector('th') ?? node).textContent;
    }
    return node instanceof Element && node.id ? '#' + node.id : node.nodeName;
  }

  /**
   * Makes `wanted` the children of `parent`, but keeps each child that has a counterpart there.
   * @param {Node} parent
   * @param {Node[]} wanted
   */
  function patchChildren(parent, wanted) {
    /** @type {Map<string, ChildNode[]>} */
    const unmatched = new Map();
    for (const child of parent.childNodes) {
      const key = keyOf(child);
      unmatched.set(key, [...(unmatched.get(key) ?? []), child]);
    }

    const children = wanted.map(fresh => {
      const old = unmatched.get(keyOf(fresh))?.shift();
      if (old === undefined) return fresh;
      patch(old, fresh);
      return old;
    });

    // A node that moves loses its focus and its selection. Removing first saves most moves, and
    // the child in which the selection begins stays while the others move around it.
    for (const child of [...unmatched.values()].flat()) child.remove();
    const selected = getSelection()?.anchorNode ?? null;
    let next = parent.firstChild;
    for (const child of children) {
      if (child === next || child.contains(selected)) next = child.nextSibling;
      else parent.insertBefore(child, next);
    }
  }

  /**
   * @param {Node} old
   * @param {Node} fresh
   */
  function patch(old, fresh) {
    if (old.isEqualNode(fresh)) return;
    if (old instanceof Text && fresh instanceof Text) {
      patchText(old, fresh.data);
    } else if (old instanceof Element && fresh instanceof Element) {
      for (const name of old.getAttributeNames()) {
        if (!fresh.hasAttribute(name)) old.removeAttribute(name);
      }
      for (const { name, value } of fresh.attributes) {
        if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      }
      patchChildren(old, [...fresh.childNodes]);
    }
  }

  /**
   * Replaces only the middle that differs, so that a selection survives a counter in its sentence.
   * @param {Text} node
   * @param {string} text
   */
  function patchText(node, text) {
    const old = node.data;
    const shorter = Math.min(old.length, text.length);
    let head = 0;
    while (head < shorter && old[head] === text[head]) head += 1;
    let tail = 0;
    while (head + tail < shorter && old.at(-1 - tail) === text.at(-1 - tail)) tail += 1;
    node.replaceData(head, old.length - head - tail, text.slice(head, text.length - tail));
  }

  /**
   * Calls `change`, and then scrolls so that what the reader looks at has not moved. Not all
   * browsers do that by themselves, so the style turns it off in those that do.
   * @param {() => void} change
   */
  function keepingPlace(change) {
    // A box comes before the page, because scrolling it moves its rows on the page too.
    const scrollers = [...main.querySelectorAll('.scroll'), root].filter(it => it.scrollTop > 0);
    const places = scrollers.map(scroller => ({ scroller, anchors: anchorsIn(scroller) }));
    change();

    for (const { scroller, anchors } of places) {
      const anchor = anchors.find(({ element }) => element.getClientRects().length > 0);
      const shift = anchor ? topIn(scroller, anchor.element) - anchor.top : 0;
      // Even a scroll by nothing would end the momentum of a swipe.
      if (Math.abs(shift) >= 1) scroller.scrollTop += shift;
    }
  }

  /**
   * Returns the lines from the first visible one on, because a change can remove any of them.
   * @param {Element} scroller
   */
  function anchorsIn(scroller) {
    // Rows of these tables change their places all the time, and would take the page with them.
    const lines = 'h2, .says li, .tile, section:not(#threads, #state) tr[data-row]';
    return [...scroller.querySelectorAll(lines)]
      .filter(element => scroller !== root || !isInTallBox(element))
      .map(element => ({ element, top: topIn(scroller, element) }))
      .filter(({ element, top }) => top + element.getBoundingClientRect().height > 0);
  }

  /**
   * Returns true if the element scrolls in a box of its own, where it says nothing about the page.
   * @param {Element} element
   */
  function isInTallBox(element) {
    const box = element.closest('.scroll');
    return box !== null && getComputedStyle(box).maxHeight !== 'none';
  }

  /**
   * @param {Element} scroller
   * @param {Element} element
   */
  function topIn(scroller, element) {
    const origin = scroller === root ? 0 : scroller.getBoundingClientRect().top;
    return element.getBoundingClientRect().top - origin;
  }

  // ---- the filter

  const filterWords = () => filter.value.toLowerCase().split(/\s+/).filter(Boolean);

  /**
   * Separates the texts, so that no word matches the end of one cell and the start of the next.
   * @param {Node} node
   * @returns {string}
   */
  function textOf(node) {
    if (node instanceof Element && !node.classList.contains('addr')) {
      return [...node.childNodes].map(textOf).join(' ');
    }
    return node.textContent ?? '';
  }

  /** Shows only the rows that contain every word of the filter. */
  function applyFilter() {
    const words = filterWords();
    for (const box of main.querySelectorAll('.scroll')) {
      const rows = [...box.querySelectorAll('tr[data-row]')];
      for (const row of rows) {
        const text = textOf(row).toLowerCase();
        row.toggleAttribute('hidden', !words.every(word => text.includes(word)));
      }
      box.classList.toggle('unmatched', rows.every(row => row.hasAttribute('hidden')));
    }
  }

  // ---- saying how current the page is

  /** Withdraws what the page no longer knows. The next answer of the node undoes that. */
  function showState() {
    root.classList.toggle('stale', !isAnswering);
    const pill = /** @type {Element} */ (find('title').querySelector('.pill'));

    if (!isAnswering) {
      const seconds = Math.round((Date.now() - answeredAt.getTime()) / 1000);
      find('live').textContent = isPaused ? 'paused' : `${seconds} s old`;
      pill.className = 'pill bad';
      pill.textContent = '✕ no answer';
      document.title = `(no answer) ${title}`;
      showSilence();
    } else if (isPaused) {
      find('live').textContent = 'paused';
      pill.className = 'pill';
      pill.textContent = '○ page paused';
      document.title = `(paused) ${title}`;
    } else {
      // People with many tabs see from the title which node has a problem.
      find('live').textContent = 'live';
      document.title = pill.classList.contains('good') ? title : `(${pill.textContent}) ${title}`;
    }
  }

  function showSilence() {
    if (document.getElementById('silence') !== null) return;
    const time = answeredAt.toISOString().slice(0, 19).replace('T', ' ');
    const sentence = document.createElement('li');
    sentence.id = 'silence';
    sentence.className = 'bad';
    sentence.setAttribute('role', 'alert');
    sentence.textContent = `✕ This node does not answer. The rest of the page is from ${time} UTC.`;

    main.querySelector('.says .good')?.remove();
    main.querySelector('.says')?.prepend(sentence);
  }

  // ---- refreshing

  /** Returns the heading and then the other parts, or nothing if the node does not answer. */
  async function fetchParts() {
    try {
      // The node sends only a part of a long table, so it must know what the reader looks for.
      const words = filterWords().map(encodeURIComponent).join('+');
      const signal = AbortSignal.timeout(TIMEOUT_MS);
      const answer = await fetch('?part&find=' + words, { cache: 'no-store', signal });
      // An error page, such as that of a proxy, has no parts.
      const fresh = new DOMParser().parseFromString(await answer.text(), 'text/html');
      return [...fresh.querySelectorAll('[data-part]')];
    } catch {
      return [];
    }
  }

  async function refresh() {
    const ownRound = round;
    const [heading, ...parts] = await fetchParts();
    if (round !== ownRound) return;

    isAnswering = heading !== undefined;
    keepingPlace(() => {
      if (isAnswering) {
        answeredAt = new Date();
        patch(find('title'), heading);
        patchChildren(main, parts);
        applyFilter();
      }
      showState();
    });
    plan(document.hidden ? HIDDEN_INTERVAL_MS : INTERVAL_MS);
  }

  /** @param {number} delay */
  function plan(delay) {
    round += 1;
    clearTimeout(timer);
    if (!isPaused) timer = setTimeout(refresh, delay);
  }

  pause.addEventListener('click', () => {
    isPaused = !isPaused;
    pause.textContent = isPaused ? 'Go on' : 'Pause';
    pause.setAttribute('aria-pressed', String(isPaused));
    // Only an answer makes the page live again.
    if (isPaused) showState();
    else find('live').textContent = 'asking';
    plan(0);
  });
  filter.addEventListener('input', () => {
    applyFilter();
    plan(TYPING_PAUSE_MS);
  });
  document.addEventListener('visibilitychange', () => {
    if (!document.hidden) plan(0);
  });
  document.addEventListener('keydown', event => {
    if (event.key === '/' && document.activeElement !== filter) {
      event.preventDefault();
      filter.focus();
    }
  });

  // A link to a part must lead below the header, whose height depends on the width and the names.
  // On a phone, the header has no box, and only its heading stays on the screen.
  const header = /** @type {HTMLElement} */ (document.querySelector('header'));
  const heights = new ResizeObserver(() => {
    const height = Math.max(header.offsetHeight, find('title').offsetHeight);
    root.style.setProperty('--header', `${height}px`);
  });
  heights.observe(header);
  heights.observe(find('title'));

  // The text after `#` in the address is the id of a part, or a filter. Example: /debug/quic#n4.
  try {
    const word = decodeURIComponent(location.hash.slice(1));
    filter.value = document.getElementById(word) === null ? word : '';
  } catch {
    filter.value = '';
  }

  root.classList.add('on');
  applyFilter();
  showState();
  plan(filter.value === '' ? INTERVAL_MS : 0);
})();
