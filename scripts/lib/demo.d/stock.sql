-- The warehouse of scripts/demo --orders. A repeat would reserve twice: walpost's inbox prevents that.
CREATE TABLE public.stock (article text PRIMARY KEY, reserved integer NOT NULL);

CREATE FUNCTION public.on_order(e walpost.event) RETURNS void LANGUAGE sql AS $$
  INSERT INTO public.stock SELECT (e).payload->>'article', 1 WHERE (e).payload->>'state' = 'Placed'
  ON CONFLICT (article) DO UPDATE SET reserved = stock.reserved + 1;
  UPDATE public.stock SET reserved = reserved - 1 WHERE article = (e).payload->>'article' AND (e).payload->>'state' = 'Cancelled'
$$;
