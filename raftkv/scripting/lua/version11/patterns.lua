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
