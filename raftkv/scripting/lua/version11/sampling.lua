local decimal_steps = conversion_steps

-- With a base, tonumber reads letters too.
function conversion_steps(text)
  local _, base = getlocal(SCRIPT + 1, 2) -- without a second argument, this is a table of the hook
  if not base or base == 10 or type(base) == "table" or getinfo(SCRIPT + 1, "f").func ~= tonumber then
    return decimal_steps(text)
  end
  local _, length = find(text, "^[%s%w+-]*")
  return 12 + length / 3
end
