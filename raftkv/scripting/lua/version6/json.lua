-- cjson.encode and cjson.decode are charged by the size of the JSON text. native/json.h computes the same price.

-- The prices cover the time of the Lua form, which runs every long script.
local CALL_STEPS, BYTE_STEPS, ENCODE_MARK_STEPS, DECODE_MARK_STEPS = 400, 2, 120, 80

-- Every value, key and escape sequence after the first comes with one of the marks , : [ { \
local function priced(output, text, mark_steps)
  local marks, last, _ = -1, -1, nil
  repeat
    marks = marks + 1
    _, last = find(text, "^[^,:[{\\]*", last + 2)
  until last == #text
  return CALL_STEPS + #text * BYTE_STEPS + marks * mark_steps, output, #text
end

local cjson = real[core.G.cjson]
local encode, decode = cjson.encode, cjson.decode

cjson.encode = core.priced_by_size("json_encode", encode, function(value)
  local text = encode(value)
  return priced(text, text, ENCODE_MARK_STEPS)
end)

cjson.decode = core.priced_by_size("json_decode", decode, function(text)
  if type(text) == "string" then return priced(decode(text), text, DECODE_MARK_STEPS) end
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
