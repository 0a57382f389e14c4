-- The first calls of cjson.encode and cjson.decode are free, so that native/json.c can run them (core.lua).

local cjson = real[core.G.cjson]
local encode, decode = cjson.encode, cjson.decode

cjson.encode = core.free_at_first("json_encode", encode, function(value)
  local text = encode(value)
  return #text, text
end)

cjson.decode = core.free_at_first("json_decode", decode, function(text)
  if type(text) == "string" then return #text, (decode(text)) end
end)

for _, options in next, OPTIONS do
  for _, option in ipairs(options) do
    local parse = option[1]
    option[1] = function(...)
      core.note_codec_setting()
      return parse(...)
    end
  end
end
