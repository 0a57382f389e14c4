-- No hook runs while C searches, so it gets only the searches that end within seconds.
local COMPARED_BYTES_MAX = 2 ^ 33 -- by memcmp
local CLASS_BYTES_MAX, SHORT_CLASS = 2 ^ 30, 32 -- C reads the text of a class again for each byte that it tests
local find_plain_in_c, repeated_in_c, LONG = find_plain, repeated, core.LONG

-- A long needle can nearly match at every position. The host's search takes linear time even then.
function find_plain(text, needle, at)
  if #needle <= LONG or (#text - at) * #needle <= COMPARED_BYTES_MAX then return find_plain_in_c(text, needle, at) end
  core.export(#text + #needle)
  spend(#text / 32 + #needle * 2)
  local first = core.answer(core.host.find(text, needle, at - 1)) + 1
  spend(((first > 0 and first or #text) - at) / 2)
  if first == 0 then return nil end
  return first, first + #needle - 1
end

function repeated(text, at, item, bounds)
  local size = #item.class
  if size > SHORT_CLASS and (#text - at) * size > CLASS_BYTES_MAX and (item.quantifier == STAR or item.quantifier == PLUS) then
    local set, after = item.set, at
    while after <= #text and set[byte(text, after)] do after = after + 1 end
    local steps = (after - at) * size / 8
    spend(steps) -- stops a script that could not pay afterwards
    spend(-steps)
  end
  return repeated_in_c(text, at, item, bounds)
end

function String.find(...)
  local text, pattern, at, plain = ...
  if plain and type(at) == "number" and type(text) == "string" and type(pattern) == "string" and #pattern == 1
    and at >= 1 and at <= #text then -- the next separator, as find_plain would find it with twice the work
    local first = find(text, pattern, at, true)
    spend(((first or #text) - at) / 64 + 2)
    if first then return first, first end
    return nil
  end
  text, pattern, at = arguments(text, pattern, at)
  if not text then return find(...) end
  if plain or not find(pattern, SPECIALS) then return find_plain(text, pattern, at) end
  local plan = plan_of(pattern)
  local fits, steps = fits_c(plan, #text - at + 1)
  if steps then return charged_on_failure(steps, find(text, pattern, at)) end
  if fits then return find(text, pattern, at) end
  return scan(plan, text, at)
end
