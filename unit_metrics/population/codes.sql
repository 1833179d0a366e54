{# Expressions that turn texts and times into small numbers. #}

{# The index of `text` in `names`; the length of `names` for any other text, and -1 for NULL. #}
{% macro position(text, names) -%}
CASE {% for name in names %}WHEN {{ text }} = {{ name | literal }} THEN {{ loop.index0 }} {% endfor %}WHEN {{ text }} IS NOT NULL THEN {{ names | length }} ELSE -1 END::SMALLINT
{%- endmacro %}

{# Whether `time` is in any of the given spans. #}
{% macro is_during(spans) -%}
(false{% for span in spans %} OR time BETWEEN {{ span.since }} AND {{ span.until - 1 }}{% endfor %})
{%- endmacro %}

{# Whether a unit ID belongs to a `HashSlice`. #}
{% macro is_in_slice(unit_id, slice) -%}
{{ "hash(%s) %% %d = %d" % (unit_id, slice.divisor, slice.remainder) if slice.divisor > 1 else "true" }}
{%- endmacro %}

{# A bit for each of the names that a list contains. #}
{% macro bits_of_names(list, names) -%}
(0{% for name in names %} + if(list_contains({{ list }}, {{ name | literal }}), {{ 2 ** loop.index0 }}, 0){% endfor %})::UTINYINT
{%- endmacro %}

{# An exposure's `settings` with only these names. Other settings may differ for each request, as a seed does. #}
{% macro settings_among(names) -%}
if(settings IS NULL, NULL, json_object(
    {%- for name in names %}{{ name | literal }}, settings ->> {{ ("/" ~ name | replace("~", "~0") | replace("/", "~1")) | literal }}{{ ", " if not loop.last }}{% endfor -%}
)::VARCHAR)
{%- endmacro %}
