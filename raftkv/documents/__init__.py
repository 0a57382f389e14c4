"""JSON documents: their text, their form in memory, paths into them, indexes over them. Pure."""
