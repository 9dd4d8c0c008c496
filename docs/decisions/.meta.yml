# The records would outrank the pages that users search for.
search:
  exclude: true
