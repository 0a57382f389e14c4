"""Commands that run Lua scripts and functions."""
