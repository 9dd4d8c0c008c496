"""Python imports this at startup, so the programs that the tests start also find moved code."""

import adapters
import moves

moves.install(moves.MODULES, moves.NAMES)
adapters.install()
