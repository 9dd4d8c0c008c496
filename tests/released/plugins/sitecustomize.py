"""Python imports this at startup, so the programs that the tests start also find moved code."""

import moves
import old_constructors

moves.install(moves.MODULES, moves.NAMES)
old_constructors.install()
