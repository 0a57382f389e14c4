-- The first calls of cmsgpack.pack and cmsgpack.unpack with one value are free, so that native/msgpack.c can run them
-- (core.lua).

local pack = Pack.pack

Pack.pack = core.free_at_first("msgpack_pack", pack, function(value)
  local text = pack(value)
  return #text, text
end)

Pack.unpack = core.free_at_first("msgpack_unpack", Pack.unpack, function(text)
  if type(text) ~= "string" then return end
  local value, after = value_at(text, 1)
  if after > #text then return #text, value end
end)
